import { setTimeout as delay } from "node:timers/promises";
import type { PeerStatus } from "../../../agent/core/raft/peers.ts";
import {
  CHUNK_BYTES_MAX,
  CHUNK_REQUEST,
  OPEN_REQUEST,
  OPEN_RESPONSE,
  SNAPSHOT_CLOSE,
  SNAPSHOT_OPEN,
  SNAPSHOT_READ,
  SnapshotServer,
} from "../../../agent/core/replica/snapshot/snapshot-server.ts";
import { text } from "../../../agent/platform/encoding/codec.ts";
import type { ErrorCode } from "../../../agent/platform/errors.ts";
import { isTrivetError, TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { runQuery } from "../../harness/store/query.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { MemberSet, RETAIN_BYTES, testMembers } from "./member-set.ts";

/** Snapshot transfers between real replicas, with faults that the simulator meets only by chance. "a" leads at the start. */

const BOUND_BYTES = 4 * RETAIN_BYTES;
/** Each row is smaller than the retained log. Together they make a snapshot of about 40 chunks. */
const ROWS = 100;
const ROW_BYTES = 20_000;

/** Sends a request to "a" from a node that runs no replica. */
function request(members: MemberSet, from: string, method: string, body: Uint8Array): Promise<Uint8Array> {
  const options = { timeoutMs: DEADLINE_MS, signal: new AbortController().signal };
  return members.network.transportOf(from.repeat(32)).request("a".repeat(32), method, body, options);
}

async function open(members: MemberSet, from: string, minIndex = 0, clusterId = "one"): Promise<string> {
  const body = OPEN_REQUEST.encode({ clusterId, minIndex, base: { index: 0, term: 0 } });
  return OPEN_RESPONSE.decode(await request(members, from, SNAPSHOT_OPEN, body)).id;
}

function readByte(members: MemberSet, from: string, id: string, offset = 0): Promise<Uint8Array> {
  return request(
    members,
    from,
    SNAPSHOT_READ,
    CHUNK_REQUEST.encode({ id, name: "app.db", offset, length: 1 }),
  );
}

/** Writes `ROWS` rows that "c" misses, and resolves when "c" is in the middle of a slow download. */
async function startDownload(members: MemberSet): Promise<void> {
  members.cutOff("c");
  await members.write("a", 1, ROWS, ROW_BYTES);
  members.network.answerMs = (method) => (method === SNAPSHOT_READ ? 60 : 1);
  members.network.heal();
  const { replica } = members.get("c");
  await members.until(
    "c has some chunks",
    () => (replica.status().snapshot?.receivedBytes ?? 0) > 4 * CHUNK_BYTES_MAX,
  );
}

function untilInstalled(members: MemberSet, letter: string): Promise<true> {
  const { commitIndex } = members.get("a").replica.status();
  return members.until(`${letter} has a snapshot`, () => {
    const { appliedIndex, replicaFault } = members.get(letter).replica.status();
    return appliedIndex >= commitIndex && replicaFault === null;
  });
}

testMembers("a source serves one receiver at a time, and refuses unusable requests", async (t, members) => {
  await t.rejects(open(members, "e", 0, "two"), { code: "other-cluster" });
  await t.rejects(open(members, "e", 1_000), { code: "failed", message: /snapshot must include entry/ });
  const id = await open(members, "e");
  t.equal(await open(members, "e"), id, "a repeated request gets the same snapshot");
  await t.rejects(open(members, "f"), { code: "busy" });
  await t.rejects(readByte(members, "f", id), { code: "snapshot-gone" });
  await request(members, "e", SNAPSHOT_CLOSE, text.encode(id));
  t.not(await open(members, "f"), id, "the next receiver is served at once");
});

testMembers("several waiting members all catch up while clients write at full speed", async (t, members) => {
  await members.write("a", 1, ROWS, ROW_BYTES);
  members.network.answerMs = (method) => (method === SNAPSHOT_READ ? 100 : 1);
  const letters = ["d", "e", "f"];
  for (const letter of letters) await members.start(letter);
  const { replica: leader } = members.get("a");
  const learners = letters.map(MemberSet.memberId);
  await leader.members.change({ voters: ["a", "b", "c"].map(MemberSet.memberId), learners }, DEADLINE_MS);
  const { lastIndex } = leader.status();
  let written = ROWS;
  let logBytesMax = 0;
  let isDone = false;
  leader.onApplied(() => {
    logBytesMax = Math.max(logBytesMax, leader.status().logBytes);
  });
  const writing = (async () => {
    for (; !isDone; written += 8) {
      await members.write("a", written + 1, 8, 8_000);
    }
  })();
  const following = (): number =>
    (leader.status().peers ?? []).filter(
      ({ member, match }) => learners.includes(member) && match >= lastIndex,
    ).length;
  for (const count of [1, 2, 3]) await members.until(`${count} follow the log`, () => following() >= count);
  isDone = true;
  await writing;
  t.ok(logBytesMax > BOUND_BYTES / 2, "writes had to wait");
  t.ok(logBytesMax < BOUND_BYTES + 8 * 9_000, `the log reached ${logBytesMax} bytes`);
  for (const letter of letters) t.equal((await members.ids(letter, "linearizable")).length, written);
});

testMembers(
  "writes keep pace with a receiver, and wait only a few seconds for one that stalls",
  async (t, members) => {
    await members.write("a", 1, ROWS, ROW_BYTES);
    const { replica: leader } = members.get("a");
    await members.until("the log is compacted", () => leader.status().logBytes <= RETAIN_BYTES);
    const id = await open(members, "e");
    let row = ROWS + 1;
    for (; leader.status().logBytes <= BOUND_BYTES / 2; row++) {
      await readByte(members, "e", id, row);
      await members.write("a", row, 1, ROW_BYTES);
    }
    const { lastIndex } = leader.status();
    t.not(await members.tryWrite("a", row++, 10, 100), "done");
    t.equal(leader.status().lastIndex, lastIndex, "the write waited outside the log");
    await readByte(members, "e", id, (ROWS * ROW_BYTES) / 2);
    t.equal(
      await members.tryWrite("a", row++, 10, 2_000),
      "done",
      "it continues once the receiver has advanced",
    );
    // The receiver stays alive, but asks for the same chunk again and again.
    const reading = (async () => {
      for (;;) await readByte(members, "e", id);
    })().catch((error: unknown) => isTrivetError(error, "snapshot-gone"));
    for (let bytes = 0; bytes < BOUND_BYTES; bytes += ROW_BYTES)
      t.equal(await members.tryWrite("a", row++, ROW_BYTES, 15_000), "done");
    t.ok(await reading, "the transfer was ended");
  },
);

testMembers(
  "entries that a slow follower once needed do not hold back writes",
  async (t, members) => {
    const { replica: leader } = members.get("a");
    let releaseFollower = (): void => undefined;
    members.syncAfter("c", new Promise((resolve) => (releaseFollower = resolve)));
    let row = 1;
    while (leader.status().logBytes <= BOUND_BYTES * 0.75) await members.write("a", row++, 1, ROW_BYTES);
    // Lets the last compaction finish while the follower still needs the entries.
    await delay(500);
    releaseFollower();
    await open(members, "e");
    t.equal(await members.tryWrite("a", row, 10, 2_000), "done");
  },
  // The leader keeps entries for a silent follower for only one election timeout.
  { heartbeatMs: 50, electionMs: 20_000, electionMaxMs: 20_000 },
);

testMembers(
  "a full log holds back writes that are waiting for a dry run, but no reads",
  async (t, members) => {
    const { replica, sql } = members.get("a");
    const id = await open(members, "e");
    const body = new Uint8Array(ROW_BYTES);
    const options = { timeoutMs: 50_000, transaction: false, session: null };
    const ids = Array.from({ length: 150 }, (_, row) => row);
    const writes = ids.map((row) =>
      sql.execute([{ sql: "INSERT INTO kept SELECT ?, ?", parameters: [row, body] }], options),
    );
    let isReceiving = true;
    const receiving = (async () => {
      for (let offset = 0; isReceiving; offset++)
        await Promise.all([readByte(members, "e", id, offset), delay(200)]);
    })();
    await members.until("the log is full", () => replica.status().logBytes > BOUND_BYTES / 2);
    await runQuery(sql, [{ sql: "SELECT 1", parameters: [] }], { timeoutMs: DEADLINE_MS, level: "strong" });
    const early = await members.ids("a", "linearizable");
    t.ok(
      early.length * ROW_BYTES < BOUND_BYTES + 2 ** 20,
      `${early.length} rows: at most one batch too many`,
    );
    t.ok(early.includes(0) && !early.includes(149), "the oldest writes went first");
    isReceiving = false;
    await receiving;
    await request(members, "e", SNAPSHOT_CLOSE, text.encode(id));
    await Promise.all(writes);
    t.strictSame(
      await members.ids("a", "linearizable"),
      ids,
      "the others follow once the transfer has ended",
    );
  },
);

testMembers("a receiver stays active while it fetches the entries that it missed", async (t, members) => {
  const { replica, store } = members.get("a");
  const clock = new ManualClock();
  const peer = { ...replica.raft.peers?.[0], member: MemberSet.memberId("e"), match: 0 } as PeerStatus;
  const raft = { base: replica.raft.base, timing: replica.raft.timing, commitIndex: 100, peers: [peer] };
  const server = new SnapshotServer({
    ...testContext(scopeFor(t, clock)),
    clusterId: "one",
    store,
    raft,
    transport: members.network.transportOf("a".repeat(32)),
    assertIntact: () => undefined,
    learnCommitted: () => undefined,
  });
  const id = await open(members, "e");
  for (const name of ["app.db", "state.db"] as const) {
    const end = CHUNK_REQUEST.encode({ id, name, offset: 2 ** 20, length: 1 });
    await request(members, "e", SNAPSHOT_READ, end).catch(() => undefined);
  }
  await request(members, "e", SNAPSHOT_CLOSE, text.encode(id));
  raft.commitIndex = 1_000;
  const isActiveAt = (match: number): boolean => {
    raft.peers = [{ ...peer, match }];
    server.followReceiver();
    clock.advance(3_000);
    return server.isActive;
  };
  t.strictSame([20, 40, 60, 80, 100].map(isActiveAt), [true, true, true, true, true]);
  t.notOk(isActiveAt(200), "a member that is slower than the clients does not throttle them forever");
});

testMembers("a dead receiver holds up the next one for a few seconds only", async (t, members) => {
  await members.write("a", 1, ROWS, 100);
  const id = await open(members, "e");
  // A diverged member accepts only the leader as its source.
  members.get("c").replica.snapshots.quarantine("diverged");
  await untilInstalled(members, "c");
  await t.rejects(readByte(members, "e", id), { code: "snapshot-gone" });
});

testMembers(
  "a download survives corrupt chunks and a lost link without starting again",
  async (t, members) => {
    await startDownload(members);
    const { network } = members;
    network.delivered.clear();
    let corrupted = 0;
    network.alterAnswer = (method, body) =>
      method === SNAPSHOT_READ && corrupted++ < 3
        ? body.map((byte, at) => (at === 100 ? byte ^ 1 : byte))
        : body;
    await members.until("chunks were corrupted", () => corrupted >= 3);
    network.cut("a".repeat(32), "c".repeat(32));
    const reads = network.delivered.get(SNAPSHOT_READ) ?? 0;
    await members.until("c has timed out", () => (network.delivered.get(SNAPSHOT_READ) ?? 0) > reads + 8);
    network.heal();
    await untilInstalled(members, "c");
    t.equal(network.delivered.get(SNAPSHOT_OPEN), undefined);
    t.equal((await members.ids("c", "linearizable")).length, ROWS);
  },
);

testMembers("a receiver leaves a silent source for the new leader", async (t, members) => {
  await startDownload(members);
  members.cutOff("a");
  // `until` gives up before the download would time out.
  await untilInstalled(members, "c");
  t.equal((await members.ids("c", "linearizable")).length, ROWS);
});

testMembers("a replica that diverges during a download gets a new snapshot", async (t, members) => {
  await startDownload(members);
  members.network.delivered.clear();
  members.get("c").replica.snapshots.quarantine("diverged");
  await untilInstalled(members, "c");
  t.ok(members.network.delivered.has(SNAPSHOT_OPEN));
});

testMembers(
  "a full disk cancels a download and frees its source, until there is space",
  async (t, members) => {
    await startDownload(members);
    const { replica } = members.get("c");
    replica.pauseStoring();
    await members.until("the sources are free", () =>
      ["a", "b"].every((letter) => members.get(letter).replica.snapshots.server.heldIndex === null),
    );
    t.equal(replica.status().snapshot, null);
    t.ok(replica.status().appliedIndex < members.get("a").replica.status().firstIndex);
    replica.resumeStoring();
    await untilInstalled(members, "c");
  },
);

/** Makes "a" refuse every snapshot with `code`. */
function refuseSnapshots(members: MemberSet, code: ErrorCode): void {
  const refuse = (): Promise<never> => Promise.reject(new TrivetError(code, "The test refuses."));
  members.network.transportOf("a".repeat(32)).handle(SNAPSHOT_OPEN, refuse);
}

testMembers("a source whose database has failed does not stop the receiver", async (t, members) => {
  await members.write("a", 1, ROWS, 100);
  refuseSnapshots(members, "store-failed");
  members.get("c").replica.snapshots.quarantine("empty");
  await untilInstalled(members, "c");
  t.equal((await members.ids("c", "linearizable")).length, ROWS);
});

testMembers("a diverged replica returns to service if the leader's is corrupt", async (t, members) => {
  await members.write("a", 1, ROWS, 100);
  refuseSnapshots(members, "replica-damaged");
  const { replica } = members.get("c");
  replica.snapshots.quarantine("diverged");
  await members.until("c is in service", () => replica.status().replicaFault === null);
  t.notOk(members.network.delivered.has(SNAPSHOT_READ), "nothing was downloaded");
  t.equal((await members.ids("c", "linearizable")).length, ROWS);
});
