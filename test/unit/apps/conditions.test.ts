import { t } from "tap";
import type { RecordStore } from "../../../agent/core/datastore/json-record.ts";
import { changeState, parseState, type StateChange } from "../../../agent/services/apps/site/app-state.ts";
import { summarize } from "../../../agent/services/apps/site/app-status.ts";
import type { Condition, ConditionType } from "../../../agent/services/apps/site/conditions.ts";

const revisionOf = (number: number) => ({
  release: { sha256: `${number}`, bytes: 1, number, origin: number },
  labels: {},
  restart: 0,
  attempt: 0,
});
const GOOD = revisionOf(1);
const NEXT = revisionOf(2);

/** A record as earlier releases write it, with a field of a later one. */
const HEALTHY = {
  good: GOOD,
  readyMs: 5,
  trouble: null,
  failure: null,
  wait: null,
  obstacle: null,
  begun: null,
  incident: null,
  objects: [],
  volumes: [],
  salt: "salt",
  hooks: [],
  restored: 0,
  unmigrated: null,
  later: true,
};
const FAILING = {
  ...HEALTHY,
  trouble: { reason: "unready", isExcused: true },
  failure: { revision: NEXT, reason: "refused", evidence: "why" },
  wait: { revision: NEXT, reason: "no value" },
  obstacle: { reason: "no answer" },
  incident: { release: 2, atMs: 7, reason: "refused" },
};
const CONDITIONS: readonly Condition[] = [
  { type: "Unhealthy", ...FAILING.trouble },
  { type: "Stalled", ...FAILING.failure },
  { type: "Waiting", ...FAILING.wait },
  { type: "Retrying", ...FAILING.obstacle },
  { type: "LastFailure", ...FAILING.incident },
];

const bodyOf = (record: object) => Buffer.from(JSON.stringify(record));

/** Resolves with the text that `change` writes over `record`, or with null if it writes nothing. */
async function writtenBy(record: object, change: StateChange): Promise<string | null> {
  let written: string | null = null;
  const objects: RecordStore = {
    get: async (key) => ({
      revision: 1,
      object: { ...key, body: bodyOf(record), revision: 1, uid: "", createdRevision: 1 },
    }),
    write: async ([write]) => {
      if (write?.kind === "put") written = Buffer.from(write.body).toString();
      return { revision: 2, uids: [] };
    },
  };
  await changeState(objects, "till", () => change);
  return written;
}

t.test("parseState() makes a condition of each stored field that is not null", async (t) => {
  t.strictSame(parseState(undefined).conditions, []);
  t.strictSame(parseState(bodyOf(HEALTHY)).conditions, []);
  t.strictSame(parseState(bodyOf(FAILING)).conditions, CONDITIONS);
});

t.test("changeState() stores conditions byte for byte as earlier releases do", async (t) => {
  const clear = CONDITIONS.map(({ type }) => type);
  t.equal(await writtenBy(HEALTHY, { set: CONDITIONS }), JSON.stringify(FAILING));
  t.equal(await writtenBy(FAILING, { clear }), JSON.stringify(HEALTHY));
  t.equal(await writtenBy(FAILING, { clear, set: CONDITIONS }), null, "set wins over clear");
});

t.test("changeState() keeps the conditions that a change does not name", async (t) => {
  const written = await writtenBy(FAILING, { readyMs: 9, clear: ["Waiting"] });
  t.equal(written, JSON.stringify({ ...FAILING, readyMs: 9, wait: null }));
});

t.test("summarize() reports the condition that concerns the wanted revision", async (t) => {
  const describe = (wanted: typeof GOOD, ...types: ConditionType[]) => {
    const conditions = CONDITIONS.filter(({ type }) => types.includes(type));
    const state = { ...parseState(bodyOf(HEALTHY)), conditions };
    const summary = summarize({ name: "till", entry: { namespace: "till", sinceS: 0 }, state, wanted }, null);
    return [summary.state, summary.reason, summary.failing];
  };
  t.strictSame(describe(GOOD), ["ready", undefined, undefined]);
  t.strictSame(describe(GOOD, "Unhealthy"), ["unhealthy", "unready", 1]);
  t.strictSame(describe(GOOD, "LastFailure"), ["ready", undefined, 2]);
  t.strictSame(describe(NEXT, "Stalled", "Waiting", "Retrying"), ["failed", "refused", 2]);
  t.strictSame(describe(NEXT, "Waiting", "Retrying"), ["waiting", "no value", undefined]);
  t.strictSame(describe(NEXT, "Retrying"), ["waiting", "no answer", undefined]);
  t.strictSame(describe(revisionOf(3), "Stalled", "Waiting"), ["installing", undefined, 2]);
});
