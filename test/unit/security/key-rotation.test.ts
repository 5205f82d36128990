import type { KeyObject } from "node:crypto";
import { t } from "tap";
import { ClusterKeys, type KeyReport } from "../../../agent/core/security/keys/cluster-keys.ts";
import { followKeyRecord } from "../../../agent/core/security/keys/key-manager.ts";
import {
  isKeyCompromised,
  KEY_RECORD,
  KEY_RECORD_BODY,
  type KeyRecord,
  withoutNode,
} from "../../../agent/core/security/keys/key-record.ts";
import { type KeysView, nextKeyRecord } from "../../../agent/core/security/keys/key-rotation.ts";
import type { KeyRing } from "../../../agent/platform/crypto/cluster-key.ts";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { unwrapKey, wrapKey } from "../../../agent/platform/crypto/wrapped-key.ts";
import { identityOf } from "../../harness/bus/bus-fixture.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const CLUSTER_ID = "c".repeat(32);
const SECRET = Buffer.alloc(32, 1);

interface TestNode {
  readonly nodeId: string;
  readonly identity: KeyObject;
  readonly publicKey: Buffer;
  directory: MemoryDirectory;
  keys: ClusterKeys;
}

async function openNode(digit: string, fileKey: Uint8Array | null = SECRET): Promise<TestNode> {
  const { identity, nodeId } = identityOf(digit);
  const directory = new MemoryDirectory();
  const keys = await openKeys(directory, identity, fileKey);
  return { nodeId, identity, publicKey: publicKeyOf(identity), directory, keys };
}

async function openKeys(directory: MemoryDirectory, identity: KeyObject, fileKey: Uint8Array | null) {
  const keys = await ClusterKeys.open({ directory, identity, fileKey });
  return keys;
}

const numbersOf = ({ keys }: KeyRing): readonly number[] => keys.map(({ number }) => number);

/** A cluster without a network. The leader writes the record, and every node that is up reads it. */
class TestKeys {
  readonly nodes: readonly TestNode[];
  readonly away = new Set<TestNode>();
  record: KeyRecord | null = null;
  revision = 0;
  #secrets = 1;

  constructor(nodes: readonly TestNode[]) {
    this.nodes = nodes;
  }

  /** Runs the next step of `leader`. Resolves with null if there is none. */
  async step(leader: TestNode, change: Partial<KeysView> = {}): Promise<string | null> {
    const up = this.nodes.filter((node) => !this.away.has(node));
    const step = nextKeyRecord({
      clusterId: CLUSTER_ID,
      record: this.record,
      ring: leader.keys.ring,
      isFromOperator: leader.keys.origin === "operator",
      nodes: new Map(this.nodes.map((node) => [node.nodeId, this.away.has(node) ? null : node.publicKey])),
      reports: up.map(({ keys }): KeyReport => keys.report),
      isOverdue: false,
      newSecret: () => Buffer.alloc(32, ++this.#secrets),
      ...change,
    });
    if (step === null) return null;
    await this.write(step.record);
    return step.why;
  }

  async write(record: KeyRecord): Promise<void> {
    this.record = KEY_RECORD_BODY.tryDecode(KEY_RECORD_BODY.encode(record));
    this.revision += 10;
    for (const node of this.nodes) if (!this.away.has(node)) await this.read(node);
  }

  async read({ keys }: TestNode): Promise<void> {
    if (this.record === null) throw new Error("nothing is recorded");
    await keys.follow(this.record, { clusterId: CLUSTER_ID, revision: this.revision });
  }

  /** Runs steps until nothing is left to do. Resolves with their number. */
  async settle(leaders: readonly TestNode[], change: Partial<KeysView> = {}): Promise<number> {
    for (let steps = 0; steps < 20; steps++) {
      const leader = leaders[steps % leaders.length];
      if (leader === undefined || (await this.step(leader, change)) === null) return steps;
    }
    throw new Error("it never ends");
  }

  async rotate(leaders: readonly TestNode[], change: Partial<KeysView> = {}): Promise<void> {
    if (this.record === null) throw new Error("nothing is recorded");
    await this.write({ ...this.record, isDue: true });
    await this.settle(leaders, change);
  }
}

t.test("a wrapped key can only be unwrapped by its node, for its key number and cluster", async (t) => {
  const a = await openNode("a");
  const b = await openNode("b");
  const key = { number: 7, secret: SECRET };
  const wrapped = wrapKey(key, CLUSTER_ID, a.publicKey);
  if (wrapped === null) throw new Error("it is a public key");
  t.notOk(wrapped.includes(SECRET));
  const place = { clusterId: CLUSTER_ID, number: 7 };
  t.match(unwrapKey(wrapped, place, a.identity), { number: 7, secret: SECRET });
  t.equal(unwrapKey(wrapped, place, b.identity), null);
  t.equal(unwrapKey(wrapped, { ...place, number: 8 }, a.identity), null);
  t.equal(unwrapKey(wrapped, { ...place, clusterId: "other" }, a.identity), null);
  for (let bit = 0; bit < 8 * wrapped.length; bit++) {
    const changed = Buffer.from(wrapped);
    changed.writeUInt8(changed.readUInt8(bit >> 3) ^ (1 << (bit & 7)), bit >> 3);
    if (unwrapKey(changed, place, a.identity) !== null) t.fail(`bit ${bit}`);
  }
  for (const y of [0, 1])
    t.equal(
      wrapKey(key, CLUSTER_ID, Buffer.from([y, ...Buffer.alloc(31)])),
      null,
      "everyone would know the shared secret",
    );
});

t.test("the cluster key is rotated step by step, whichever node leads", async (t) => {
  const nodes = await Promise.all(["a", "b", "c"].map((digit) => openNode(digit)));
  const [a, b, c] = nodes as [TestNode, TestNode, TestNode];
  const cluster = new TestKeys(nodes);
  t.equal(await cluster.settle([a]), 1);
  t.strictSame(cluster.record?.keys[0]?.wrapped.size, 3);
  t.ok(nodes.every(({ keys }) => keys.origin === "record"));

  const seen: string[] = [];
  await cluster.write({ ...(cluster.record as KeyRecord), isDue: true });
  for (const leader of [a, b, c, a]) {
    const why = await cluster.step(leader);
    if (why !== null)
      seen.push(nodes.map(({ keys }) => `${numbersOf(keys.ring)} in ${keys.ring.inUse}`).join("; "));
  }
  t.strictSame(seen, [
    "1,2 in 1; 1,2 in 1; 1,2 in 1",
    "1,2 in 2; 1,2 in 2; 1,2 in 2",
    "2 in 2; 2 in 2; 2 in 2",
  ]);

  await t.test("waits for a live node that lacks the key, but not forever", async (t) => {
    const slow = { newest: 2, inUse: 2 };
    const reports = [a.keys.report, slow];
    await cluster.write({ ...(cluster.record as KeyRecord), isDue: true });
    t.ok(await cluster.step(a));
    t.equal(await cluster.step(a, { reports: [{ newest: 3, inUse: 2 }, slow] }), null);
    t.ok(await cluster.step(a, { reports, isOverdue: true }));
    t.equal(
      await cluster.step(a, {
        reports: [
          { newest: 3, inUse: 3 },
          { newest: 3, inUse: 2 },
        ],
      }),
      null,
    );
    t.ok(await cluster.step(a));
    t.equal(await cluster.step(a), null);
    t.strictSame(numbersOf(c.keys.ring), [3]);
  });

  await t.test("reaches a node that was down, also through its own log", async (t) => {
    cluster.away.add(c);
    await cluster.rotate([a, b]);
    await cluster.rotate([b, a]);
    t.strictSame(numbersOf(c.keys.ring), [3]);
    cluster.away.clear();
    await cluster.read(c);
    t.strictSame([numbersOf(c.keys.ring), c.keys.ring.inUse], [[5], 5]);
  });

  await t.test("gives no key to a removed node, and excludes it in the meantime", async (t) => {
    const remaining = new TestKeys([a, b]);
    remaining.revision = cluster.revision;
    await remaining.write(withoutNode(cluster.record as KeyRecord, c.nodeId, true));
    t.strictSame(a.keys.ring.revoked, [c.nodeId], "before the key is replaced");
    for (let steps = 0; steps < 3; steps++) {
      t.ok(isKeyCompromised(remaining.record as KeyRecord), "it still knows a valid key");
      await remaining.step(a);
    }
    t.notOk(isKeyCompromised(remaining.record as KeyRecord));
    t.equal(await remaining.step(b), null);
    t.strictSame([numbersOf(a.keys.ring), a.keys.ring.revoked], [[6], []]);
    t.notOk(remaining.record?.keys.some(({ wrapped }) => wrapped.has(c.nodeId)));
    await remaining.read(c);
    t.strictSame(numbersOf(c.keys.ring), [5], "even if it reads the record");
  });

  await t.test("does not readmit a removed node that was mistaken for a member again", async (t) => {
    const all = new TestKeys([a, b, c]);
    all.revision = 500;
    await all.write(withoutNode(cluster.record as KeyRecord, c.nodeId, true));
    await all.settle([a], { isOverdue: true });
    t.strictSame(all.record?.revoked, [c.nodeId]);
    t.notOk(all.record?.keys.some(({ wrapped }) => wrapped.has(c.nodeId)));
  });

  await t.test("replaces a key that is known to a node that has since been removed", async (t) => {
    const remaining = new TestKeys([a]);
    remaining.revision = 1_000;
    const two = new TestKeys([a, b]);
    two.revision = remaining.revision;
    await two.write({ ...(cluster.record as KeyRecord), isDue: true, revoked: [] });
    await two.step(a);
    remaining.revision = two.revision;
    await remaining.write(withoutNode(two.record as KeyRecord, b.nodeId, true));
    await remaining.settle([a]);
    t.equal(numbersOf(a.keys.ring).length, 1);
    t.ok((a.keys.ring.keys[0]?.number ?? 0) > Math.max(...numbersOf(b.keys.ring)));
    t.strictSame([...(remaining.record?.nodes.keys() ?? [])], [a.nodeId]);
  });
});

t.test(
  "a node that is removed without a rotation stays banned for as long as it knows a valid key",
  async (t) => {
    const a = await openNode("a");
    const b = await openNode("b");
    const c = await openNode("c");
    const all = new TestKeys([a, b, c]);
    await all.settle([a]);
    const without = async (before: TestKeys, gone: typeof a): Promise<TestKeys> => {
      const after = new TestKeys(before.nodes.filter((node) => node !== gone));
      after.revision = before.revision;
      await after.write(withoutNode(before.record as KeyRecord, gone.nodeId, false));
      await after.settle([a]);
      return after;
    };
    const two = await without(all, c);
    t.strictSame([numbersOf(a.keys.ring), a.keys.ring.revoked], [[1], [c.nodeId]]);
    t.notOk(isKeyCompromised(two.record as KeyRecord), "new boxes may join");

    await two.write({ ...(two.record as KeyRecord), isDue: true });
    await two.step(a);
    await without(two, b);
    t.strictSame([numbersOf(a.keys.ring), a.keys.ring.revoked], [[2], [b.nodeId]], "it got the new key");
  },
);

t.test("a cluster that continues under a new ID wraps its keys again", async (t) => {
  const a = await openNode("a");
  const b = await openNode("b");
  const cluster = new TestKeys([a, b]);
  await cluster.settle([a]);
  await cluster.settle([a], { clusterId: "d".repeat(32) });
  b.directory = new MemoryDirectory();
  b.keys = await openKeys(b.directory, b.identity, Buffer.alloc(32, 55));
  await cluster.read(b);
  t.strictSame(b.keys.ring, a.keys.ring, "also for a node that has lost them");
});

t.test("ClusterKeys at startup", async (t) => {
  const a = await openNode("a");
  const cluster = new TestKeys([a]);
  await cluster.settle([a]);
  await cluster.rotate([a]);
  const start = (fileKey: Uint8Array | null) => openKeys(a.directory, a.identity, fileKey);

  await t.test("uses the cluster's keys, not the old key file", async (t) => {
    for (const fileKey of [SECRET, null]) t.strictSame(numbersOf((await start(fileKey)).ring), [2]);
  });

  await t.test("ignores an older record, which a log replay may deliver again", async (t) => {
    const keys = await start(null);
    const record = { ...(cluster.record as KeyRecord), revoked: ["x"] };
    t.equal(await keys.follow(record, { clusterId: CLUSTER_ID, revision: 1 }), false);
    t.strictSame(keys.ring.revoked, []);
  });

  await t.test("uses new keys even if they cannot be written to disk", async (t) => {
    a.directory.onCall = ({ operation }) => (operation === "write" ? "ENOSPC" : undefined);
    await cluster.rotate([a]);
    t.strictSame([numbersOf(a.keys.ring), a.keys.isWritten], [[3], false]);
    a.directory.onCall = undefined;
    t.strictSame(numbersOf((await start(null)).ring), [2], "a restart finds the older ones");
    await cluster.rotate([a]);
    t.ok(a.keys.isWritten);
  });

  await t.test("uses a changed key file, and the cluster follows", async (t) => {
    const secret = Buffer.alloc(32, 99);
    a.keys = await start(secret);
    t.strictSame([a.keys.origin, a.keys.ring.keys[0]?.secret], ["operator", secret]);
    await cluster.read(a);
    t.equal(a.keys.origin, "operator", "regardless of the record");
    await cluster.settle([a]);
    t.strictSame([a.keys.origin, a.keys.ring.inUse, a.keys.ring.keys[0]?.secret], ["record", 5, secret]);
    await cluster.rotate([a]);
    a.keys = await start(secret);
    t.strictSame(numbersOf(a.keys.ring), [6], "and only once");
    const present = a.keys.ring.keys[0]?.secret ?? null;
    a.keys = await start(present);
    t.equal(a.keys.origin, "record", "a file with the current key changes nothing");
  });

  await t.test(
    "falls back to a damaged file's backup, then to the key file, and otherwise says what to do",
    async (t) => {
      const damage = async (name: string): Promise<void> => {
        const file = await a.directory.open(name);
        await file.write(20, Buffer.from("x"));
      };
      const before = await start(null);
      for (const name of ["keys.json", "keys.json.copy"]) {
        await damage(name);
        t.strictSame((await start(null)).ring, before.ring, `${name} is damaged and gets repaired`);
      }
      const damageBoth = () => Promise.all(["keys.json", "keys.json.copy"].map(damage));
      await damageBoth();
      await t.rejects(start(null), { code: "keys-unreadable" });
      t.strictSame((await start(SECRET)).ring.keys[0]?.secret, SECRET);
      await damageBoth();
      const options = { directory: a.directory, identity: a.keys.identity, fileKey: null, hasToken: true };
      t.ok((await ClusterKeys.open(options)).isProvisional, "the token fetches new keys");
    },
  );
});

t.test("followKeyRecord accepts a record that existed before the node knew its cluster", async (t) => {
  const cluster = new TestKeys([await openNode("1")]);
  const [node] = cluster.nodes;
  if (node === undefined) throw new Error("one node");
  const record = nextKeyRecord({
    clusterId: CLUSTER_ID,
    record: null,
    ring: node.keys.ring,
    isFromOperator: false,
    isOverdue: false,
    nodes: new Map([[node.nodeId, node.publicKey]]),
    reports: [node.keys.report],
    newSecret: () => SECRET,
  });
  if (record === null) throw new Error("the first key is recorded");
  let clusterId: string | null = null;
  const object = {
    ...KEY_RECORD,
    revision: 7,
    createdRevision: 7,
    uid: "",
    body: KEY_RECORD_BODY.encode(record.record),
  };
  followKeyRecord({
    objects: {
      // Like a founder's response, this one only arrives once there is a cluster.
      list: async () => {
        clusterId = CLUSTER_ID;
        return { objects: [object], revision: 7, isComplete: true };
      },
      changes: ({ signal }) =>
        new Promise((_, reject) => signal.addEventListener("abort", () => reject(new Error("it is over")))),
    },
    clusterId: () => clusterId,
    keys: node.keys,
    onRing: () => undefined,
    scope: scopeFor(t),
    logger: { log: () => undefined },
  });
  await until("the record is followed", DEADLINE_MS, async () =>
    node.keys.origin === "record" ? true : null,
  );
});
