import { t } from "tap";
import { ownBytes } from "../../../agent/platform/encoding/codec.ts";
import { RAW } from "../../harness/raw-cbor.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("ownBytes() copies only views into much larger buffers", (t) => {
  const large = new Uint8Array(1024 * 1024).fill(7);
  const small = large.subarray(10, 20);
  t.equal(ownBytes(large), large);
  t.strictSame(Buffer.from(ownBytes(small)), Buffer.from(small));
  t.equal(ownBytes(small).buffer.byteLength, 10);
  t.equal(ownBytes(Buffer.from("pooled")).buffer.byteLength, 6);
  t.end();
});

t.test("a log entry does not retain the buffer that it was encoded or received in", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { sql, replica } = trio.get(0);
  const options = { transaction: false, timeoutMs: DEADLINE_MS };
  // Grow the encoder's buffer as a snapshot chunk would. The encoder keeps using that buffer.
  const piece = RAW.encode([new Uint8Array(1024 * 1024)]);
  t.ok(Array.isArray(RAW.decode(piece)));
  await sql.execute([{ sql: "CREATE TABLE t (x)", parameters: [] }], options);
  await trio.follower().sql.execute([{ sql: "INSERT INTO t VALUES (1)", parameters: [] }], options);
  const { commitIndex } = replica.raft;
  for (const { replica: each } of trio.nodes) {
    // A write is acknowledged once two of three members have it. The third gets it slightly later.
    await until("it has the writes", DEADLINE_MS, async () =>
      each.raft.commitIndex >= commitIndex ? true : null,
    );
    const entries = each.raft.entries(1, commitIndex, 1024 * 1024);
    const kept = entries.flatMap((entry) => (entry.kind === "command" ? [entry.command] : []));
    t.ok(kept.length >= 2);
    for (const { buffer, byteLength } of kept)
      t.ok(buffer.byteLength <= 2 * byteLength, `${byteLength} bytes retain ${buffer.byteLength}`);
  }
});
