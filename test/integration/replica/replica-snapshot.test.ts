import { BATCH_WEIGHT_MAX } from "../../../agent/core/replica/batch-weight.ts";
import { OPEN_RESPONSE, SNAPSHOT_OPEN } from "../../../agent/core/replica/snapshot/snapshot-server.ts";
import { RETAIN_BYTES, testMembers } from "./member-set.ts";

testMembers(
  "a member that was down for a long time catches up from a snapshot while writes continue",
  async (t, members) => {
    members.cutOff("c");
    const written = await members.outgrow("c", 1);
    const { replica: leader } = members.get("a");
    t.ok(leader.status().logBytes <= 2 * RETAIN_BYTES, `${leader.status().logBytes} bytes are kept`);
    const lag = leader.status().firstIndex;
    members.network.heal();
    const { lastIndex: had } = members.get("c").replica.status();
    const writing = members.write("a", written + 1, 60);
    await members.until(
      "c is past what the log held",
      () => members.get("c").replica.status().appliedIndex > lag,
    );
    await writing;
    const { memberId } = members.get("c");
    await members.until("c follows", () => {
      const peers = ["a", "b"].flatMap((letter) => members.get(letter).replica.status().peers ?? []);
      const peer = peers.find(({ member }) => member === memberId);
      return peer?.state === "replicate" && peer.match === leader.status().lastIndex;
    });
    t.equal((await members.ids("c", "linearizable")).length, written + 60);
    // The log may have overtaken a second snapshot, which is then abandoned.
    await members.until("c fetches nothing", () => members.get("c").replica.status().snapshot === null);
    const { firstIndex, replicaFault } = members.get("c").replica.status();
    t.ok(firstIndex > had + 1, "its log starts after the snapshot");
    t.equal(replicaFault, null);
    // The snapshot and the entries after it survive a restart.
    await members.get("c").stop();
    await members.write("a", written + 61, 1);
    await members.start("c");
    t.equal((await members.ids("c", "linearizable")).length, written + 61);
  },
);

testMembers(
  "the store keeps its pending installation until the log has caught up, even across another one",
  async (t, members) => {
    const { replica, store } = members.get("c");
    let resume = (): void => undefined;
    const held = new Promise<void>((resolve) => {
      resume = resolve;
    });
    members.cutOff("c");
    const written = await members.outgrow("c", 1);
    // Block syncs only once c is in the leader's term, because the term has to be written to disk too.
    members.network.alterAnswer = (method, body) => {
      if (method === "snapshot/read") members.syncAfter("c", held);
      return body;
    };
    let installations = 0;
    replica.onInstalled(() => {
      installations += 1;
    });
    members.network.heal();
    await members.until("c has a snapshot", () => installations === 1);
    const { pendingInstall } = store;
    replica.snapshots.quarantine("diverged");
    // Nothing was written in between, so the second snapshot ends at the same entry as the first.
    await members.until("c has another", () => installations === 2 && replica.status().replicaFault === null);
    // A checkpoint waits for all earlier calls to the store.
    await store.checkpoint();
    t.strictSame(store.pendingInstall, pendingInstall, "a crash would find the log far behind its databases");
    t.not(pendingInstall, null);
    resume();
    await members.until("the log has caught up", () => store.pendingInstall === null);
    await members.get("c").stop();
    await members.start("c");
    t.equal((await members.ids("c", "linearizable")).length, written);
  },
);

testMembers(
  "a member gets a snapshot over a slow link while others write as fast as they can",
  async (t, members) => {
    await members.write("a", 1, 20, 100_000);
    members.cutOff("c");
    let written = await members.outgrow("c", 21);
    const before = written;
    // 2 MB take half a second, during which the log would grow far beyond what is retained.
    members.network.answerMs = (method) => (method === "snapshot/read" ? 60 : 1);
    // Each of the first rows is larger than the log that is kept, so they may have taken snapshots of their own.
    members.network.delivered.delete("snapshot/open");
    members.network.heal();
    const { replica, memberId } = members.get("c");
    const { lastIndex: had } = replica.status();
    let isDone = false;
    const writing = async (): Promise<void> => {
      for (; !isDone; written += 8) await members.write("a", written + 1, 8);
    };
    const wrote = writing();
    await members.until("c replicates from the log", () => {
      const peers = ["a", "b"].flatMap((letter) => members.get(letter).replica.status().peers ?? []);
      const peer = peers.find(({ member }) => member === memberId);
      return (
        peer?.state === "replicate" &&
        replica.status().snapshot === null &&
        replica.status().firstIndex > had + 1
      );
    });
    isDone = true;
    await wrote;
    const opened = members.network.delivered.get("snapshot/open") ?? 0;
    t.ok(opened <= 3, `a snapshot was opened ${opened} times`);
    t.ok(written > before + 8, `${written - before} rows: writes continued`);
    t.equal((await members.ids("c", "linearizable")).length, written);
  },
);

testMembers(
  "entries that only this member has committed are not replaced by a snapshot that lacks them",
  async (t, members) => {
    await members.write("a", 1, 3);
    await members.until("c has it", () => {
      const [a, c] = ["a", "c"].map((letter) => members.get(letter).replica.status());
      return a?.appliedIndex === c?.appliedIndex;
    });
    const had = await members.ids("c");
    members.cutOff("c");
    await members.outgrow("c", 4);
    // Pretend that the other disks lost acknowledged entries, and that their logs have since been compacted past that point.
    members.network.alterAnswer = (method, body) => {
      if (method !== SNAPSHOT_OPEN) return body;
      const { id, manifest } = OPEN_RESPONSE.decode(body);
      const terms = (manifest.terms ?? []).map(({ index, term }) => ({ index, term: term + 1 }));
      return OPEN_RESPONSE.encode({ id, manifest: { ...manifest, terms } });
    };
    members.network.heal();
    const isForked = (): boolean => members.get("c").replica.status().replicaFault === "forked";
    await members.until("c reports it", isForked);
    await members.get("c").stop();
    await members.start("c");
    await members.until("c also reports it after a restart", isForked);
    members.cutOff("c");
    members.network.alterAnswer = (_, body) => body;
    await members.get("c").stop();
    await members.start("c");
    t.strictSame(await members.ids("c"), had);
  },
);

testMembers(
  "a member that has lost its databases serves nothing until it has a snapshot",
  async (t, members) => {
    await members.write("a", 1, 120);
    // Otherwise c could rebuild everything from its own log.
    const { replica } = members.get("c");
    await members.until("c's log is compacted", () => replica.status().firstIndex > 1);
    await members.get("c").stop();
    await members.emptyDatabases("c");
    members.cutOff("c");
    await members.start("c");
    t.equal(members.get("c").replica.status().replicaFault, "empty");
    t.notOk(members.get("c").replica.hasIntactReplica);
    await t.rejects(members.ids("c"), { code: "not-serving" });
    members.network.heal();
    await members.until("c has a replica", () => members.get("c").replica.status().replicaFault === null);
    t.equal((await members.ids("c", "linearizable")).length, 120);
    t.ok(members.get("c").replica.hasIntactReplica);
  },
);

testMembers("a member without a replica stops accepting entries at the log's limit", async (t, members) => {
  const { replica, memberId } = members.get("c");
  // Write more than the log's limit plus what can be in flight to a member (1 MiB).
  const rows = 60;
  const rowBytes = 30_000;
  let mayFetch = false;
  let written = 0;
  members.network.alterAnswer = (method, body) =>
    method === "snapshot/open" && !mayFetch ? new Uint8Array(0) : body;
  replica.snapshots.quarantine("diverged");
  const leader = members.get("a").replica;
  // The leader compacts quickly, so a member that fell behind now would wait for a snapshot without having a full log.
  for (let id = 1; replica.status().logBytes <= 4 * RETAIN_BYTES; id++) {
    await members.write("a", id, 1, rowBytes);
    const { lastIndex } = leader.status();
    await members.until("c has caught up this far", () => replica.status().lastIndex >= lastIndex);
    written = id;
  }
  await members.write("a", written + 1, rows - written, rowBytes);
  const boundBytes = 4 * RETAIN_BYTES + 1024 * 1024;
  const { logBytes, lastIndex } = replica.status();
  t.ok(logBytes > 4 * RETAIN_BYTES, "it has accepted as many entries as it may");
  t.ok(logBytes < boundBytes + BATCH_WEIGHT_MAX, `${logBytes} bytes are kept`);
  t.ok(lastIndex < leader.raft.lastIndex, `it ends at ${lastIndex}`);
  const peer = leader.status().peers?.find(({ member }) => member === memberId);
  t.ok((peer?.match ?? lastIndex) < lastIndex, "and it acknowledges only the entries that it holds");
  mayFetch = true;
  await members.until("c has a replica, and its log is short", () => {
    const { replicaFault, ...status } = replica.status();
    return replicaFault === null && status.logBytes <= 2 * RETAIN_BYTES;
  });
  t.equal((await members.ids("c", "linearizable")).length, rows);
});

testMembers(
  "a member with a slow database stops accepting entries at the log's limit",
  async (t, members) => {
    const { replica } = members.get("c");
    const rows = 60;
    const rowBytes = 30_000;
    let resume = (): void => undefined;
    const held = new Promise<void>((resolve) => {
      resume = resolve;
    });
    members.applyAfter("c", held);
    // Refuse snapshots: c could not install one yet, and writes would be throttled for it in the meantime.
    members.network.alterAnswer = (method, body) => (method === "snapshot/open" ? new Uint8Array(0) : body);
    const leader = members.get("a").replica;
    let id = 1;
    for (; replica.status().logBytes <= 4 * RETAIN_BYTES; id++) {
      await members.write("a", id, 1, rowBytes);
      const { lastIndex } = leader.status();
      await members.until("c has caught up this far", () => replica.status().lastIndex >= lastIndex);
    }
    await members.write("a", id, rows - id + 1, rowBytes);
    const { logBytes, lastIndex } = replica.status();
    // Allow for the log's limit plus what can be in flight to a member (1 MiB and one more entry).
    t.ok(logBytes < 4 * RETAIN_BYTES + 1024 * 1024 + BATCH_WEIGHT_MAX, `${logBytes} bytes are kept`);
    t.ok(lastIndex < leader.raft.lastIndex, `it ends at ${lastIndex}`);
    members.network.alterAnswer = (_, body) => body;
    resume();
    t.equal((await members.ids("c", "linearizable")).length, rows);
    await members.until("its log is short", () => replica.status().logBytes <= 2 * RETAIN_BYTES);
  },
);

testMembers("a leader with a slow database stops accepting writes at the log's limit", async (t, members) => {
  const { replica } = members.get("a");
  let resume = (): void => undefined;
  const held = new Promise<void>((resolve) => {
    resume = resolve;
  });
  members.applyAfter("a", held);
  // The callers time out quickly, while the followers keep committing.
  const rows = 40;
  const rowBytes = 30_000;
  const atOnce = 8;
  const ended: unknown[] = [];
  for (let id = 1; id <= rows; id += atOnce) {
    const writes = Array.from({ length: atOnce }, (_, nth) => members.tryWrite("a", id + nth, rowBytes, 100));
    ended.push(...(await Promise.all(writes)));
  }
  const { logBytes } = replica.status();
  // Allow for the log's limit plus the writes that were in flight.
  t.ok(logBytes < 4 * RETAIN_BYTES + atOnce * 2 * rowBytes, `${logBytes} bytes are kept`);
  t.ok(ended.includes("timeout"), "writes before the limit entered the log");
  t.ok(ended.includes("store-busy"), "writes after the limit were rejected");
  t.notOk(ended.includes("done"));
  resume();
  await members.until("its log is short", () => replica.status().logBytes <= 2 * RETAIN_BYTES);
  await members.write("a", rows + 1, 8);
  const there = await members.ids("a", "linearizable");
  const refused = ended.flatMap((code, nth) => (code === "store-busy" ? [nth + 1] : []));
  t.strictSame(
    refused.filter((id) => there.includes(id)),
    [],
    "no rejected write was applied",
  );
});

testMembers(
  "a member without a replica votes even while earlier entries are waiting to be written",
  async (t, members) => {
    const { replica } = members.get("c");
    members.network.alterAnswer = (method, body) => (method === "snapshot/open" ? new Uint8Array(0) : body);
    replica.snapshots.quarantine("diverged");
    const leader = members.get("a").replica;
    for (let id = 1; replica.status().logBytes <= 4 * RETAIN_BYTES; id++) {
      await members.write("a", id, 1, 30_000);
      const { lastIndex } = leader.status();
      await members.until("c has caught up this far", () => replica.status().lastIndex >= lastIndex);
    }
    await members.write("a", 100, 8, 30_000);
    await members.get("b").stop();
    await members.get("a").stop();
    await members.start("a");
    const again = members.get("a").replica;
    await members.until("a leads with c's vote", () => again.status().role === "leader");
    t.equal(replica.status().replicaFault, "diverged");
  },
);
