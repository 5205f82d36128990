import t from "tap";
import { createChange } from "../../../agent/core/store/data/kv.ts";
import {
  KEY_VALUE,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  PUT_RESPONSE,
  TXN_RESPONSE,
} from "../../../agent/core/store/data/kv-messages.ts";

// Protobuf allows many encodings of one message, but all nodes must choose the same one, whichever build they run: they compare hashes of
// their keys and digests of their results. If a test in this file fails, fix the encoder. Do not change the expected bytes.

const hex = (bytes: Uint8Array): string => Buffer.from(bytes).toString("hex");
const joined = (fields: string): string => fields.replaceAll(" ", "");

const KV = {
  key: Buffer.from("k"),
  createRevision: 2,
  modRevision: 300,
  version: 1,
  value: Buffer.from("v"),
  lease: 0,
};
const KV_HEX = joined("0a016b 1002 18ac02 2001 2a0176");

t.test("a key's fields are encoded in the order of their numbers, without defaults", async (t) => {
  t.equal(hex(KEY_VALUE.encode(KV)), KV_HEX);
  t.equal(hex(KEY_VALUE.encode({ lease: 7, version: 1 })), joined("2001 3007"));
  t.equal(hex(KEY_VALUE.encode({ value: new Uint8Array(0), version: 0, lease: 0n })), "");
});

t.test("a lease id keeps all 64 bits, in the shortest varint", async (t) => {
  for (const [id, varint] of [
    [127, "7f"],
    [128, "8001"],
    [2 ** 31, "8080808008"],
    [2 ** 32, "8080808010"],
    [2 ** 53 - 1, "ffffffffffffff0f"],
    [2n ** 53n + 1n, "8180808080808010"],
    [2n ** 63n - 1n, "ffffffffffffffff7f"],
    [-1, "ffffffffffffffffff01"],
    [-(2 ** 32), "80808080f0ffffffff01"],
    [-(2n ** 63n), "80808080808080808001"],
  ] as const) {
    t.equal(hex(LEASE_GRANT_RESPONSE.encode({ id, ttl: 60 })), `10${varint}183c`);
    t.equal(LEASE_GRANT_REQUEST.decode(Buffer.from(`10${varint}`, "hex")).id, id);
  }
});

t.test("a nested message has the shortest length prefix", async (t) => {
  const prevKv = { ...KV, value: Buffer.alloc(20_000, 0xab) };
  const expected = `12ae9c01 0a016b 1002 18ac02 2001 2aa09c01 ${"ab".repeat(20_000)}`;
  t.ok(hex(PUT_RESPONSE.encode({ header: null, prevKv })) === joined(expected));
});

t.test("a transaction's response keeps its empty messages", async (t) => {
  const none = { range: null, put: null, deleteRange: null, txn: null };
  const header = { revision: 5 };
  const responses = [
    none,
    { ...none, put: { header: null, prevKv: null } },
    { ...none, range: { header, kvs: [KV], more: true, count: 2 } },
    { ...none, deleteRange: { header, deleted: 1, prevKvs: [KV] } },
    { ...none, txn: { header, succeeded: false, responses: [] } },
  ];
  const expected = [
    "1001",
    "1a00",
    "1a02 1200",
    `1a19 0a17 0a021805 120d${KV_HEX} 1801 2002`,
    `1a17 1a15 0a021805 1001 1a0d${KV_HEX}`,
    "1a06 2204 0a021805",
  ];
  t.equal(hex(TXN_RESPONSE.encode({ succeeded: true, responses })), joined(expected.join("")));
});

t.test("an event holds the key after and before the change", async (t) => {
  t.equal(hex(createChange(300, KV.key, KV, null).event), `120d${KV_HEX}`);
  t.equal(hex(createChange(301, KV.key, null, KV).event), joined(`0801 1206 0a016b 18ad02 1a0d${KV_HEX}`));
});
