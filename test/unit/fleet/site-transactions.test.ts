import { generateKeyPairSync } from "node:crypto";
import { t } from "tap";
import { MESSAGE_BODY } from "../../../agent/core/store/data/stream.ts";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { openBatch, sealBatch } from "../../../agent/protocol/link/private-message.ts";
import { gather } from "../../../agent/services/fleet/data/gather-batch.ts";
import { batchOf, commandEntry, type StoreNode, sqlWrite, timeOf } from "../../harness/store/store-node.ts";
import { capturing } from "../../harness/store/stream-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const SCHEMA = ["CREATE TABLE sale (id INTEGER PRIMARY KEY)", "CREATE TABLE visit (id INTEGER PRIMARY KEY)"];
/** The site sends only `sale`, so the third transaction begins with a row that head office never gets. */
const TRANSACTIONS = [
  ["INSERT INTO sale VALUES (1)", "INSERT INTO sale VALUES (2)"],
  ["INSERT INTO sale VALUES (3)"],
  ["INSERT INTO visit VALUES (1)", "INSERT INTO sale VALUES (4), (5)"],
];

async function readOwn({ store }: StoreNode, after: number) {
  const page = await store.readState({ kind: "own", after }, { timeoutMs: DEADLINE_MS });
  const messages = page.changes.map(({ revision: id, key, event }) => {
    return { id, topic: Buffer.from(key).toString(), ...MESSAGE_BODY.decode(event) };
  });
  return { ...page, messages };
}

/** Runs `TRANSACTIONS` in one log entry. Resolves with the sales at which the collector sees a transaction begin. */
async function sendAtOnce(node: StoreNode) {
  const position = node.store.stream.revision;
  const writes = TRANSACTIONS.map((statements) => sqlWrite(statements, true));
  await node.applyNext((index) => commandEntry(index, batchOf(index, writes)));
  const gathered = await gather(
    { position, end: node.store.stream.revision, wallMs: 0 },
    (after) => readOwn(node, after),
    ({ topic }) => topic === "$rows/sale",
  );
  const site = generateKeyPairSync("ed25519").privateKey;
  const office = generateKeyPairSync("ed25519").privateKey;
  const channel = { fleet: "shop", site: "0421" };
  const header = { timeline: "f", ancestors: [], previous: null, backlog: 0, keepPurged: [] };
  const packet = await sealBatch(
    { ...channel, own: site, other: publicKeyOf(office) },
    { ...header, ...gathered },
  );
  const batch = packet && openBatch({ ...channel, own: office, other: publicKeyOf(site) }, packet);
  return batch?.messages.filter(({ isFirst }) => isFirst).map(({ text }) => JSON.parse(`${text}`).key.id);
}

t.test("head office learns where transactions with one time begin", async (t) => {
  const node = await capturing(t, SCHEMA, "sale", "visit");
  await node.applyNext((index) =>
    commandEntry(index, { kind: "upgrade", timeMs: timeOf(index), format: FORMAT }),
  );
  t.strictSame(await sendAtOnce(node), [1, 3, 4]);
  const { messages } = await readOwn(node, 0);
  const withDetails = messages.filter(({ details }) => details.length > 0);
  t.strictSame(withDetails, [], "readers still know a row change by its empty details");
});

t.test("format 1 stores no boundary, because a box of 0.1.0 would not", async (t) => {
  const node = await capturing(t, SCHEMA, "sale", "visit");
  t.strictSame(await sendAtOnce(node), []);
});
