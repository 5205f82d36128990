import { readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import t from "tap";
import {
  EVENT_BYTES,
  HISTORY_BYTES_MAX,
  HISTORY_EVENTS_MAX,
  OBJECT_BODY_BYTES_MAX,
  OBJECT_WRITES_MAX,
  OBJECTS_READ_BYTES_MAX,
} from "../../../agent/core/store/data/limits.ts";
import {
  type ObjectEvent,
  type ObjectKey,
  type ObjectPrecondition,
  type ObjectWrite,
  UID_BYTES,
} from "../../../agent/core/store/data/objects.ts";
import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import { SqliteConnection } from "../../../agent/core/store/engine/sqlite-connection.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { objectsEntry, StoreNode } from "../../harness/store/store-node.ts";
import { killWorker } from "./incidents.ts";
import { getObject, listObjects, objectHistory, onObjectEvents } from "./read-objects.ts";

/** The result of a command that puts no object. */
const NO_UIDS = [{ kind: "objects", revision: Number, uids: [] }];

function keyOf(name: string, namespace = "", kind = "role"): ObjectKey {
  return { kind, namespace, name };
}

function put(key: ObjectKey, text: string, revision: ObjectPrecondition = null): ObjectWrite {
  return { kind: "put", key, body: Buffer.from(text), revision };
}

function remove(key: ObjectKey, revision: ObjectPrecondition = null): ObjectWrite {
  return { kind: "delete", key, revision };
}

function write(node: StoreNode, ...writes: readonly ObjectWrite[]): Promise<CommandResult> {
  return node.applyNext((index) => objectsEntry(index, writes));
}

async function read(node: StoreNode, key: ObjectKey): Promise<string | null> {
  const { object } = await getObject(node.store, key);
  return object === null ? null : Buffer.from(object.body).toString();
}

/** An event in short: `5 put a=text`, `6 delete a`. */
function inShort(event: ObjectEvent): string {
  const { revision, type, object } = event;
  return `${revision} ${type} ${object.name}${type === "put" ? `=${Buffer.from(event.object.body)}` : ""}`;
}

t.test("writes of objects", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());

  t.test("apply() of a put creates an object that get() reads back, with its revisions", async (t) => {
    const [made] = await write(node, put(keyOf("a"), "one"));
    t.match(made, { kind: "objects", revision: 1, uids: [/^[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[89ab]/] });
    const [changed] = await write(node, put(keyOf("a"), "two"));
    t.same(changed, { ...made, revision: 2 }, "the uid stays");
    t.match(await getObject(node.store, keyOf("a")), {
      revision: 2,
      object: { ...keyOf("a"), revision: 2, createdRevision: 1, body: Buffer.from("two") },
    });
    t.match(await getObject(node.store, keyOf("missing")), { revision: 2, object: null });
  });

  t.test(
    "apply() of a delete removes an object, and the next one with its name is a new object",
    async (t) => {
      const before = await getObject(node.store, keyOf("a"));
      t.matchOnlyStrict(await write(node, remove(keyOf("a"))), NO_UIDS);
      t.equal(await read(node, keyOf("a")), null);
      const [made] = await write(node, put(keyOf("a"), "three"));
      t.not(made?.kind === "objects" && made.uids[0], before.object?.uid);
      const { object } = await getObject(node.store, keyOf("a"));
      t.equal(object?.createdRevision, node.store.applied.index);
    },
  );

  t.test("apply() distinguishes keys that differ in one part", async (t) => {
    const keys = [keyOf("x", "n", "k"), keyOf("x", "m", "k"), keyOf("x", "n", "l"), keyOf("n", "x", "k")];
    const [made] = await write(node, ...keys.map((key, nth) => put(key, `${nth}`)));
    t.equal(new Set(made?.kind === "objects" ? made.uids : []).size, 4);
    t.same(await Promise.all(keys.map((key) => read(node, key))), ["0", "1", "2", "3"]);
  });

  t.test("apply() writes only if every precondition holds", async (t) => {
    const a = keyOf("a");
    const b = keyOf("b");
    const revision = (await getObject(node.store, a)).object?.revision ?? 0;
    const conflicts: readonly (readonly [ObjectWrite[], RegExp])[] = [
      [[put(a, "no", revision - 1)], /has revision \d+, but the request expected revision \d+/],
      [[put(a, "no", 0)], /has revision \d+, but .* not to exist/],
      [[put(b, "no", 7)], /does not exist, but the request expected revision 7/],
      [[remove(a, revision + 1)], /"a"/],
      [[put(b, "no"), { kind: "require", key: a, revision: 0 }], /expected it not to exist/],
      [[put(b, "no"), remove(a, 1)], /expected revision 1\./],
      [[put(b, "no", "any")], /does not exist, but the request expected it to exist/],
      [[remove(b, "any"), put(a, "no", "any")], /"b"/],
      [[put(a, "no"), { kind: "require", key: b, revision: "any" }], /"b"/],
    ];
    for (const [writes, message] of conflicts) {
      t.match(await write(node, ...writes), [{ kind: "error", code: "conflict", message }]);
    }
    t.same([await read(node, a), await read(node, b)], ["three", null], "none of the writes was applied");
    const held = await write(node, put(a, "four", revision), put(b, "new", 0), {
      kind: "require",
      key: keyOf("x", "n", "k"),
      revision: (await getObject(node.store, keyOf("x", "n", "k"))).object?.revision ?? 0,
    });
    t.match(held, [{ kind: "objects" }]);
    t.same([await read(node, a), await read(node, b)], ["four", "new"]);
    t.match(await write(node, put(a, "five", "any"), { kind: "require", key: b, revision: "any" }), [
      { kind: "objects" },
    ]);
    t.equal(await read(node, a), "five");
  });

  t.test("apply() of a delete for a missing object changes nothing", async (t) => {
    t.matchOnlyStrict(await write(node, remove(keyOf("nothing"))), NO_UIDS);
    t.matchOnlyStrict(await write(node, remove(keyOf("nothing"), 0)), NO_UIDS);
    const { events } = await objectHistory(node.store, node.store.applied.index - 2, {
      limit: 9,
      bytesMax: OBJECTS_READ_BYTES_MAX,
    });
    t.same(events, []);
  });

  t.test("objects survive a new worker and a new process", async (t) => {
    await write(node, put(keyOf("late"), "kept"));
    await killWorker(node);
    t.equal(await read(node, keyOf("late")), "kept");
    await node.reopen();
    t.equal(await read(node, keyOf("late")), "kept");
  });
});

t.test("objects.list()", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const names = ["n1/a", "n1/b", "n2/a", "n10/a", "/z", "n1/ž"];
  for (const name of names) {
    const [namespace, own = ""] = name.split("/");
    await write(node, put(keyOf(own, namespace), name));
  }
  await write(node, put(keyOf("other", "", "other"), "not a role"));
  const list = async (options: object) => {
    const { objects, isComplete } = await listObjects(node.store, {
      kind: "role",
      limit: 99,
      ...options,
    });
    return [objects.map(({ namespace, name }) => `${namespace}/${name}`).join(" "), isComplete];
  };

  t.test("lists a kind, or one of its namespaces, in order", async (t) => {
    t.same(await list({}), ["/z n1/a n1/b n1/ž n10/a n2/a", true]);
    t.same(await list({ namespace: "n1" }), ["n1/a n1/b n1/ž", true]);
    t.same(await list({ namespace: "" }), ["/z", true]);
    t.same(await list({ kind: "role\0n1" }), ["", true], "no other name matches the kind");
    t.same(await list({ kind: "none" }), ["", true]);
    const none = await listObjects(node.store, { kind: "none", limit: 1 });
    t.equal(none.revision, 7);
    t.strictSame(none.objects, []);
  });

  t.test("returns multiple pages", async (t) => {
    t.same(await list({ limit: 2 }), ["/z n1/a", false]);
    t.same(await list({ limit: 2, after: { namespace: "n1", name: "a" } }), ["n1/b n1/ž", false]);
    t.same(await list({ limit: 2, after: { namespace: "n1", name: "ž" } }), ["n10/a n2/a", true]);
    t.same(await list({ namespace: "n1", after: { namespace: "n1", name: "a" } }), ["n1/b n1/ž", true]);
    t.same(await list({ namespace: "n1", after: { namespace: "n1", name: "ž" } }), ["", true]);
  });

  t.test("ends a page at its byte limit", async (t) => {
    const body = "x".repeat(OBJECT_BODY_BYTES_MAX);
    const fit = OBJECTS_READ_BYTES_MAX / OBJECT_BODY_BYTES_MAX;
    for (let nth = 0; nth <= fit; nth += 1) await write(node, put(keyOf(`${nth}`, "", "large"), body));
    const { objects, isComplete } = await listObjects(node.store, { kind: "large", limit: 99 });
    t.same([objects.length, isComplete], [fit, false]);
  });
});

t.test("objects.history()", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await write(node, put(keyOf("a"), "1"), put(keyOf("b"), "1"));
  await write(node, put(keyOf("a"), "2"));
  await write(node, remove(keyOf("b")), put(keyOf("c"), "3"));
  const history = async (after: number, limit = 99, bytesMax = OBJECTS_READ_BYTES_MAX) => {
    const page = await objectHistory(node.store, after, { limit, bytesMax });
    return { ...page, events: page.events.map(inShort) };
  };

  t.test("returns the changes after a revision, and deletions include the last body", async (t) => {
    t.match(await history(0), {
      revision: 3,
      compactedRevision: 0,
      isComplete: true,
      events: ["1 put a=1", "1 put b=1", "2 put a=2", "3 delete b", "3 put c=3"],
    });
    t.same((await history(2)).events, ["3 delete b", "3 put c=3"]);
    t.same((await history(3)).events, []);
  });

  t.test("returns multiple pages, and never splits a revision", async (t) => {
    t.match(await history(0, 1), { events: ["1 put a=1", "1 put b=1"], isComplete: false });
    t.match(await history(1, 2), { events: ["2 put a=2", "3 delete b", "3 put c=3"], isComplete: true });
    t.match(await history(1, 1), { events: ["2 put a=2"], isComplete: false });
  });

  t.test("ends a page with the revision that reaches its byte limit", async (t) => {
    t.match(await history(0, 99, 0), { events: ["1 put a=1", "1 put b=1"], isComplete: false });
    t.match(await history(1, 99, EVENT_BYTES), { events: { length: 1 }, isComplete: false });
    t.match(await history(1, 99, 2 * EVENT_BYTES), { events: { length: 3 }, isComplete: true });
    const last = await history(3, 99, 0);
    t.strictSame(last.events, []);
    t.equal(last.isComplete, true);
  });

  t.test("drops what a command compacts, but never that command's own changes", async (t) => {
    await write(node, { kind: "compact", revision: 2 });
    t.match(await history(0), { compactedRevision: 2, events: ["3 delete b", "3 put c=3"] });
    await write(node, { kind: "compact", revision: 1 });
    await node.reopen();
    t.match(await history(0), { compactedRevision: 2, events: ["3 delete b", "3 put c=3"] });
    await write(node, { kind: "compact", revision: 999 }, put(keyOf("d"), "6"));
    t.match(await history(0), { compactedRevision: 5, events: ["6 put d=6"] });
    t.equal(await read(node, keyOf("a")), "2", "objects stay");
  });

  t.test("is limited in events and bytes, and keeps every change that fits", async (t) => {
    const first = node.store.applied.index + 1;
    const many = Array.from({ length: OBJECT_WRITES_MAX }, (_, nth) => put(keyOf(`many ${nth}`), ""));
    const entries = Math.floor(HISTORY_EVENTS_MAX / OBJECT_WRITES_MAX) + 2;
    await node.store.apply(Array.from({ length: entries }, (_, nth) => objectsEntry(first + nth, many)));
    t.equal((await history(0, 0)).compactedRevision, first + 1);

    const next = first + entries;
    const large = put(keyOf("large"), "x".repeat(OBJECT_BODY_BYTES_MAX - UID_BYTES));
    const fit = HISTORY_BYTES_MAX / OBJECT_BODY_BYTES_MAX;
    await node.store.apply(Array.from({ length: fit }, (_, nth) => objectsEntry(next + nth, [large])));
    t.equal((await history(0, 0)).compactedRevision, next - 1, "all of them fit, and nothing else");
    await node.store.apply([objectsEntry(next + fit, [put(keyOf("small"), "x")])]);
    t.equal((await history(0, 0)).compactedRevision, next, "one byte more: the oldest large one goes");
  });
});

t.test("a deletion does not count towards the byte limit, however large the objects were", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  // More than the history may hold.
  const fit = HISTORY_BYTES_MAX / OBJECT_BODY_BYTES_MAX;
  const keys = Array.from({ length: fit + 4 }, (_, nth) => keyOf(`large ${nth}`));
  const body = "x".repeat(OBJECT_BODY_BYTES_MAX - UID_BYTES);
  for (const key of keys) await write(node, put(key, body));
  const events: ObjectEvent[] = [];
  onObjectEvents(node.store, (some) => events.push(...some));
  const made = (await getObject(node.store, keyOf("large 0"))).object;
  await write(node, ...keys.map((key) => remove(key)));
  const revision = node.store.applied.index;
  t.equal(events.length, keys.length);
  const { kind, namespace, name, uid, createdRevision } = made ?? {};
  const deleted = { kind, namespace, name, uid, createdRevision, revision };
  t.strictSame(events[0], { revision, type: "delete", object: deleted });
  const page = await objectHistory(node.store, revision - 1, { limit: 999, bytesMax: 0 });
  t.strictSame(page.events, events, "none of it is forgotten");
  t.match(page, { isComplete: true, compactedRevision: keys.length - fit });
});

t.test("history keeps the newest revision, however large it is", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  // This is larger than the request check would allow into the log.
  const body = "x".repeat(OBJECT_BODY_BYTES_MAX);
  const count = HISTORY_BYTES_MAX / OBJECT_BODY_BYTES_MAX + 1;
  await write(node, put(keyOf("old"), "1"));
  await write(node, ...Array.from({ length: count }, (_, nth) => put(keyOf(`${nth}`), body)));
  const page = await objectHistory(node.store, 1, { limit: 99, bytesMax: 0 });
  t.match(page, { compactedRevision: 1, events: { length: count } });
  await write(node, put(keyOf("new"), "2"));
  t.equal((await objectHistory(node.store, 2, { limit: 99, bytesMax: 0 })).compactedRevision, 2);
});

t.test("onObjectEvents()", async (t) => {
  t.test("reports every change once and in order, whatever happens to the worker", async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    const heard: string[] = [];
    onObjectEvents(node.store, (events) => heard.push(...events.map(inShort)));
    const expected: string[] = [];
    for (let round = 0; round < 4; round += 1) {
      const first = node.store.applied.index + 1;
      const applied = node.store.apply(
        [0, 1, 2].map((nth) => objectsEntry(first + nth, [put(keyOf("a"), `${first + nth}`)])),
      );
      await Promise.all([applied, killWorker(node)]);
      expected.push(...[0, 1, 2].map((nth) => `${first + nth} put a=${first + nth}`));
      await write(node, put(keyOf("b"), "no", 999));
      t.same(heard, expected);
    }
  });

  t.test("reports before apply() resolves, until it is unsubscribed", async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    const order: string[] = [];
    const end = onObjectEvents(node.store, (events) => order.push(...events.map(inShort)));
    await write(node, put(keyOf("a"), "1")).then(() => order.push("answered"));
    end();
    await write(node, put(keyOf("a"), "2"));
    t.same(order, ["1 put a=1", "answered"]);
  });

  t.test("does not report again what only state.db had before a crash", async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    await write(node, put(keyOf("a"), "1"));
    await node.store.checkpoint();
    const names = ["app.db", "app.db-sums"].map((name) => join(node.directory, name));
    const old = await Promise.all(names.map(async (path) => [path, await readFile(path)] as const));
    const entries = [2, 3].map((index) => objectsEntry(index, [put(keyOf("a"), `${index}`)]));
    await node.store.apply(entries);
    const { digest } = node.store;
    await node.reopenAfter(async () => {
      for (const [path, bytes] of old) await writeFile(path, bytes);
    });
    const heard: string[] = [];
    onObjectEvents(node.store, (events) => heard.push(...events.map(inShort)));
    t.match(await getObject(node.store, keyOf("a")), { revision: 3, object: { revision: 3 } });
    t.equal(node.store.objects.revision, 3);
    t.equal(node.store.digest.index, 0, "the files are at different entries");
    await node.store.apply(entries.slice(0, 1));
    t.equal(node.store.digest.index, 0);
    await node.store.apply(entries.slice(1));
    t.same(heard, []);
    const { events } = await objectHistory(node.store, 1, { limit: 9, bytesMax: 9_999 });
    t.same(events.map(inShort), ["2 put a=2", "3 put a=3"]);
    t.same(node.store.digest, digest);
  });
});

t.test("a release refuses data that was upgraded beyond it", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const beyond = async (): Promise<void> => {
    const connection = new SqliteConnection(await loadSqliteWasm(), join(node.directory, "state.db"));
    connection.run("PRAGMA locking_mode = EXCLUSIVE");
    connection.run(`INSERT INTO _trivet_meta VALUES ('format', ${FORMAT + 1})`);
    connection.close();
    await rm(join(node.directory, "state.db-sums"));
  };
  await t.rejects(node.reopenAfter(beyond), /needs a newer release/);
});
