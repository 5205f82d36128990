import { t } from "tap";
import * as v from "valibot";
import { object, type Parsed, parse } from "../../../agent/core/config/schema.ts";
import { JsonRecord } from "../../../agent/core/datastore/json-record.ts";
import { invariant } from "../../../agent/platform/invariant.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const COUNTER = object({ count: v.number(), owner: v.nullable(object({ name: v.string() })) });
type Counter = Parsed<typeof COUNTER>;

const kind = "counter";
const timeoutMs = DEADLINE_MS;
const EMPTY: Counter = { count: 0, owner: null };
const check = (found: unknown, refuse: (faults: string) => Error) => parse(COUNTER, found, refuse);
const counters = new JsonRecord<Counter>({ kind, timeoutMs, check, absent: EMPTY, defaults: EMPTY });
const optionalCounters = new JsonRecord<Counter | null>({ kind, timeoutMs, check, absent: null });

const trio = await ServiceTrio.start(t);
const [first] = trio.nodes;
invariant(first !== undefined, "a trio has nodes");
const { objects } = first;

function increment(counter: Counter): Counter {
  return { ...counter, count: counter.count + 1 };
}

async function store(name: string, text: string): Promise<number> {
  const key = { kind, namespace: "", name };
  const body = Buffer.from(text);
  const { revision } = await objects.write([{ kind: "put", key, body, revision: null }], { timeoutMs });
  return revision;
}

async function storedText(name: string): Promise<string | null> {
  const found = await objects.get({ kind, namespace: "", name }, { level: "linearizable", timeoutMs });
  return found.object && Buffer.from(found.object.body).toString();
}

t.test("change() loses no change when all nodes make one at once", async (t) => {
  const results = await Promise.all(
    trio.nodes.map((node) => counters.change(node.objects, "all", increment)),
  );
  t.strictSame(results.map(({ count }) => count).toSorted(), [1, 2, 3]);
  t.equal(await storedText("all"), '{"count":3,"owner":null}');
});

t.test("change() keeps the fields of a newer build, at any depth and in their order", async (t) => {
  await store("newer", '{"unit":"kg","owner":{"since":7,"name":"ana"},"count":1}');
  await optionalCounters.change(objects, "newer", (counter) => counter && increment(counter));
  t.equal(await storedText("newer"), '{"unit":"kg","owner":{"since":7,"name":"ana"},"count":2}');
});

t.test("change() adds the fields that an earlier build has not stored", async (t) => {
  await store("earlier", '{"count":1}');
  await counters.change(objects, "earlier", increment);
  t.equal(await storedText("earlier"), '{"count":2,"owner":null}');
});

t.test("change() writes nothing if the JSON stays the same", async (t) => {
  const revision = await store("same", '{"count":1}');
  await counters.change(objects, "same", (counter) => ({ ...counter }));
  t.strictSame(await counters.read(objects, "same"), { value: { count: 1, owner: null }, revision });

  await counters.change(objects, "never", (counter) => ({ ...counter }));
  t.equal(await storedText("never"), null);
});

t.test("change() deletes a record that becomes null", async (t) => {
  await optionalCounters.change(objects, "brief", () => EMPTY);
  t.equal(await storedText("brief"), '{"count":0,"owner":null}');
  t.equal(await optionalCounters.change(objects, "brief", () => null), null);
  t.strictSame(await optionalCounters.read(objects, "brief"), { value: null, revision: 0 });
});

t.test("change() leaves a malformed record alone, and names the field but not its value", async (t) => {
  const text = '{"count":"secret","owner":null}';
  await store("malformed", text);
  const error = await counters.change(objects, "malformed", increment).catch(String);
  t.equal(error, 'Error: A record of the kind "counter" is malformed: `count` must be a valid number.');
  t.equal(await storedText("malformed"), text);
});

t.test("parse() takes what is not JSON for an empty record only if there are defaults", async (t) => {
  t.strictSame(counters.parse(Buffer.from("{x")), EMPTY);
  t.throws(() => optionalCounters.parse(Buffer.from("{x")), { message: /`count` is missing/ });
});

t.test("write() refuses a record that could not be read again", async (t) => {
  const value = { ...EMPTY, count: Number.NaN };
  await t.rejects(counters.write(objects, "nan", { value, revision: 0 }), { message: /`count` must be/ });
  t.equal(await storedText("nan"), null);
});

t.test("write() rejects a record that has changed since it was read", async (t) => {
  const stale = await counters.read(objects, "stale");
  await counters.change(objects, "stale", increment);
  await t.rejects(counters.write(objects, "stale", stale), { code: "conflict" });
});
