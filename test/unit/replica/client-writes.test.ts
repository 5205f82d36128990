import { t } from "tap";
import type { Entry } from "../../../agent/core/raft/types.ts";
import { ClientWrites } from "../../../agent/core/replica/member/client-writes.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { TXN_REQUEST, type TxnRequest } from "../../../agent/core/store/data/kv-messages.ts";
import type { ObjectWrite } from "../../../agent/core/store/data/objects.ts";
import { batchOf } from "../../harness/store/store-node.ts";

const isOwn = (write: ObjectWrite): boolean =>
  write.kind === "put" && ["node", "kubernetes"].includes(write.key.kind);

function put(kind: string): Uint8Array {
  const key = { kind, namespace: "", name: "one" };
  const write = { kind: "put", key, body: Buffer.from("{}"), revision: null } as const;
  return COMMAND.encode({ kind: "objects", timeMs: 1, session: null, writes: [write] });
}

const OWN = put("node");
const SESSION = COMMAND.encode({ kind: "open-session", owner: "client", timeMs: 1 });
const CLIENTS = put("thing");

/** A log that starts at index 1. */
function logOf(commands: readonly Uint8Array[], commitIndex: number) {
  const entries = commands.map(
    (command, nth): Entry => ({ kind: "command", index: nth + 1, term: 1, command }),
  );
  // Return one entry at a time, as a real log does when no more fit.
  return { firstIndex: 1, commitIndex, entries: (from: number) => entries.slice(from - 1, from) };
}

t.test("existUpTo() finds client writes, and nothing else", async (t) => {
  const log = logOf([OWN, SESSION, OWN], 2);
  const writes = new ClientWrites(log, isOwn);
  t.notOk(writes.existUpTo(3));
  Object.assign(log, logOf([OWN, SESSION, CLIENTS, OWN], 2));
  t.notOk(writes.existUpTo(2), "there is none before the given index");
  t.ok(writes.existUpTo(3), "another leader's entry replaced one that was already scanned");
  Object.assign(log, logOf([OWN, SESSION, OWN, OWN], 4));
  t.notOk(writes.existUpTo(4), "that entry was truncated too");
  Object.assign(log, logOf([OWN, SESSION, OWN, OWN, CLIENTS], 5));
  t.ok(writes.existUpTo(5));
  t.ok(writes.existUpTo(1), "a committed write counts permanently");
});

t.test("existUpTo() does not rule out writes in the compacted part of the log", async (t) => {
  const log = { ...logOf([OWN], 1), firstIndex: 2 };
  t.ok(new ClientWrites(log, isOwn).existUpTo(2));
});

t.test("existUpTo() ignores the automatic writes of the built-in Kubernetes", async (t) => {
  const create = (key: string): Uint8Array => {
    const request = TXN_REQUEST.encode({
      success: [{ put: { key: Buffer.from(key) } }],
    } as unknown as TxnRequest);
    return COMMAND.encode(batchOf(1, [{ kind: "kv", method: "txn", request }]));
  };
  const counts = (first: Uint8Array, key: string): boolean =>
    new ClientWrites(logOf([first, create(key)], 2), isOwn).existUpTo(2);
  for (const key of ["minions/shop-1", "clusterroles/admin", "configmaps/default/kube-root-ca.crt"]) {
    t.notOk(counts(put("kubernetes"), `/registry/${key}`), key);
    t.ok(counts(OWN, `/registry/${key}`), "an external Kubernetes counts");
  }
  for (const key of [
    "deployments/default/admin",
    "secrets/kube-system/default",
    "configmaps/kube-system/mine",
    "namespaces/shop",
    "clusterroles/administrator",
    "roles/default/system:x",
    "services/specs/default/till",
    "example.com/events/a",
  ])
    t.ok(counts(put("kubernetes"), `/registry/${key}`), key);
});
