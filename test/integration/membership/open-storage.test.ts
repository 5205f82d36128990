import { copyFile, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { exitCodeOf } from "../../../agent/cli/command.ts";
import type { Bus, BusOptions } from "../../../agent/core/bus/bus.ts";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import {
  type Damage,
  handleRejoinRequests,
  openOrRepairStorage,
} from "../../../agent/core/membership/data/open-storage.ts";
import { foundCluster } from "../../../agent/core/replica/consensus/log-startup.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { NodeStorage } from "../../../agent/core/startup/node-storage.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { identityOf, openTestBus, presenceOf } from "../../harness/bus/bus-fixture.ts";
import { loseLastBatches } from "../../harness/store/lose-batches.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const LEADER = identityOf("a").nodeId;
const logger = { log: () => undefined };
const BASE = { index: 1, term: 1 };
const HARD_STATE = { term: 1, vote: null, commit: 2 };
const LAST = { kind: "noop", index: 2, term: 1 } as const;

async function openBus(t: Test, identity: BusOptions["identity"], seeds: readonly Bus[] = []): Promise<Bus> {
  const bus = await openTestBus({
    cluster: "storage",
    nodeId: nodeIdOfKey(publicKeyOf(identity)),
    identity,
    epoch: 1,
    keepEpoch: async () => undefined,
    listen: { host: "127.0.0.1", port: 0 },
    seeds: seeds.map((seed) => seed.brokerUrl ?? ""),
    clock,
    random,
    logger,
  });
  t.teardown(() => bus.close());
  return bus;
}

/** Creates a stopped member of a three-node cluster. If `isCompacted`, its log starts after the first entry. */
async function newMember(
  t: Test,
  { isCompacted, isAlone = false }: { readonly isCompacted: boolean; readonly isAlone?: boolean },
): Promise<string> {
  const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(path, { recursive: true }));
  const data = await DataDirectory.open(path, random, clock);
  const storage = new NodeStorage({ data, logger, clock });
  const { log, store } = await storage.open();
  const others = [memberIdOf(LEADER, "00000001"), memberIdOf("b".repeat(32), "00000001")];
  await foundCluster(log, isAlone ? [data.memberId] : [data.memberId, ...others]);
  await log.append({ hardState: HARD_STATE, entries: [LAST] });
  await store.apply([
    { ...BASE, command: null },
    { index: LAST.index, term: LAST.term, command: null },
  ]);
  await store.checkpoint();
  if (isCompacted) await log.compact(BASE);
  await data.joinCluster("one", !isAlone);
  await storage.close();
  await data.close();
  return path;
}

/** The log's files and their contents. */
async function logOf(path: string): Promise<Readonly<Record<string, string>>> {
  const content: Record<string, string> = {};
  for (const name of await readdir(join(path, "raft")))
    content[name] = (await readFile(join(path, "raft", name))).toString("hex");
  return content;
}

/** Drops the last entry and the clean-shutdown record, so the log ends as it might after a crash. */
const loseLastEntry = (path: string): Promise<void> => loseLastBatches(join(path, "raft"), 2);

/** The contents of those files in a data directory that do not change between starts. */
async function contentOf(path: string): Promise<Readonly<Record<string, string>>> {
  const content: Record<string, string> = {};
  for (const name of ["app.db", "state.db"])
    content[name] = (await readFile(join(path, name))).toString("hex");
  return content;
}

const spoil = (path: string): Promise<void> => writeFile(join(path, "app.db"), Buffer.alloc(8_192, 7));

/** Opens the node's storage with no peers reachable. */
async function open(path: string) {
  const data = await DataDirectory.open(path, random, clock);
  const storage = new NodeStorage({ data, logger, clock });
  const close = async (): Promise<void> => {
    await storage.close();
    await data.close();
  };
  return { data, storage, close };
}

/** Opens the member's storage with a reachable leader, which confirms a quorum when the test tells it to. */
async function reopen(t: Test, path: string) {
  const data = await DataDirectory.open(path, random, clock);
  t.teardown(() => data.close());
  const leader = await openBus(t, identityOf("a").identity);
  const bus = await openBus(t, data.identity.privateKey, [leader]);
  const raft = { term: 1, commit: 2, leader: LEADER };
  const known = { version: "1", clusterId: "one", api: null, broker: leader.brokerUrl, role: "voter" };
  leader.announce({ ...known, name: "leader", memberId: null, raft });
  bus.announce(presenceOf("damaged", null));
  const state: { hasQuorum: boolean; damage: Damage | null } = { hasQuorum: false, damage: null };
  handleRejoinRequests(leader, {
    clusterId: "one",
    leadsIn: () => true,
    confirmQuorum: async () => {
      if (!state.hasQuorum) throw new TrivetError("no-quorum", "no quorum of the others");
    },
  });
  const storage = new NodeStorage({ data, logger, clock });
  const stop = new AbortController();
  const opening = openOrRepairStorage({
    open: () => storage.open(),
    data,
    bus,
    clock,
    random,
    logger,
    signal: stop.signal,
    onDamage: (damage) => {
      state.damage = damage;
    },
  });
  opening.catch(() => undefined);
  t.teardown(() => stop.abort(new Error("the test is over")));
  t.teardown(() => storage.close());
  return { data, opening, state };
}

t.test("a node whose databases are damaged keeps its log and its member ID, and asks nobody", async (t) => {
  const path = await newMember(t, { isCompacted: true });
  await spoil(path);
  const before = await contentOf(path);
  const { data, opening, state } = await reopen(t, path);
  const { memberId } = data;
  const { store, recovered } = await opening;
  t.equal(state.damage, null);
  t.equal(data.memberId, memberId, "its log still has its promises");
  t.strictSame(recovered.base, BASE);
  t.equal(store.applied.index, 0, "entries that the log lacks must be fetched");
  const [slot = ""] = await readdir(join(path, "quarantine"));
  t.strictSame(await contentOf(join(path, "quarantine", slot)), before, "the damaged data is quarantined");
});

t.test("damaged databases that can be rebuilt from the log need no confirmation", async (t) => {
  const path = await newMember(t, { isCompacted: false });
  await spoil(path);
  const { opening, state } = await reopen(t, path);
  const { store, recovered } = await opening;
  t.equal(state.damage, null);
  t.strictSame([store.applied.index, recovered.base.index, recovered.entries.length], [0, 0, 2]);
  t.equal((await readdir(join(path, "quarantine"))).length, 1);
});

t.test(
  "if only the damaged databases could reveal a lost log tail, the node becomes a new member",
  async (t) => {
    for (const isCompacted of [true, false]) {
      const path = await newMember(t, { isCompacted });
      await loseLastEntry(path);
      await spoil(path);
      const before = await logOf(path);
      const { data, opening, state } = await reopen(t, path);
      const { memberId } = data;
      await until("it logs why it waits", DEADLINE_MS, async () => {
        return state.damage?.waitsFor.includes("no quorum of the others") === true ? true : null;
      });
      t.match(state.damage?.error, { code: "log-unproven", message: /unclean shutdown/ });
      t.strictSame(await logOf(path), before);

      state.hasQuorum = true;
      const { recovered } = await opening;
      t.not(data.memberId, memberId, "its promises may be lost");
      t.strictSame(recovered.entries, []);
    }
  },
);

t.test("a lone node rebuilds damaged databases from its log", async (t) => {
  const path = await newMember(t, { isCompacted: false, isAlone: true });
  await loseLastBatches(join(path, "raft"), 1);
  await spoil(path);
  const { storage, close } = await open(path);
  t.teardown(close);
  const { store, recovered } = await storage.open();
  t.strictSame([store.applied.index, recovered.entries.length], [0, 2]);
});

t.test("if the databases show that the log has lost its tail, the node becomes a new member", async (t) => {
  const path = await newMember(t, { isCompacted: false });
  await loseLastEntry(path);
  const before = await logOf(path);
  const { data, opening, state } = await reopen(t, path);
  const { memberId } = data;
  await until("it logs why it waits", DEADLINE_MS, async () => {
    return state.damage?.waitsFor.includes("no quorum of the others") === true ? true : null;
  });
  t.match(state.damage?.error, { code: "log-behind-store", message: /applied entry 2 .*last index: 1/ });
  t.strictSame(
    await logOf(path),
    before,
    "a tail that looks torn is not truncated, because it may be the last copy",
  );
  t.notOk((await readdir(path)).includes("quarantine"));

  state.hasQuorum = true;
  const { store, recovered } = await opening;
  t.equal(state.damage, null);
  t.not(data.memberId, memberId, "its promises may be lost");
  t.strictSame([recovered.entries.length, store.newest.index], [0, 0]);
  const [slot = ""] = await readdir(join(path, "quarantine"));
  t.strictSame(await logOf(join(path, "quarantine", slot)), before, "the damaged data is quarantined");
});

t.test("a damaged batch that looks torn is not truncated if the databases have its entry", async (t) => {
  const path = await newMember(t, { isCompacted: false });
  await loseLastBatches(join(path, "raft"), 1);
  const [name = ""] = await readdir(join(path, "raft"));
  const log = await readFile(join(path, "raft", name));
  const last = log.findLastIndex((byte) => byte !== 0);
  log.writeUInt8(log.readUInt8(last) ^ 1, last);
  await writeFile(join(path, "raft", name), log);
  const before = await logOf(path);
  for (let start = 1; start <= 2; start++) {
    const { storage, close } = await open(path);
    await t.rejects(storage.open(), { code: "log-behind-store" }, `start ${start}`);
    await close();
    t.strictSame(await logOf(path), before);
  }
});

t.test("a lone node whose log has lost its tail needs an operator", async (t) => {
  const path = await newMember(t, { isCompacted: false, isAlone: true });
  await loseLastEntry(path);
  const before = await logOf(path);
  const { opening } = await reopen(t, path);
  const error = await opening.then(
    () => t.fail("it opens"),
    (reason: unknown) => reason,
  );
  t.match(error, { code: "log-behind-store", message: /`trivet restore` with the old app\.db/ });
  t.equal(exitCodeOf(error), 78);
  t.strictSame(await logOf(path), before, "it is the last copy");
});

t.test("a lone node whose log cannot rebuild its databases says how to proceed", async (t) => {
  const path = await newMember(t, { isCompacted: true, isAlone: true });
  await spoil(path);
  const { opening } = await reopen(t, path);
  await t.rejects(opening, { code: "store-damaged", message: /`trivet restore` with your newest backup/ });
});

t.test("databases from another directory, on a node without a cluster, need an operator", async (t) => {
  const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(path, { recursive: true }));
  const source = await newMember(t, { isCompacted: false });
  for (const name of ["app.db", "state.db"]) await copyFile(join(source, name), join(path, name));
  const { storage, close } = await open(path);
  t.teardown(close);
  await t.rejects(storage.open(), { code: "log-behind-store", message: /the log is empty/ });
});
