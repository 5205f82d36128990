import { t } from "tap";
import type { Entry } from "../../agent/raft/types.ts";
import { ClientWrites } from "../../agent/replica/member/client-writes.ts";
import { COMMAND } from "../../agent/store/command.ts";
import { TXN_REQUEST, type TxnRequest } from "../../agent/store/data/kv-messages.ts";
import type { ObjectWrite } from "../../agent/store/data/objects.ts";

const isOwn = (write: ObjectWrite): boolean =>
  write.kind === "put" && ["node", "kubernetes"].includes(write.key.kind);

function put(kind: string): Uint8Array {
  const key = { kind, namespace: "", name: "one" };
  const write = { kind: "put", key, body: Buffer.from("{}"), revision: null } as const;
  return COMMAND.encode({ kind: "objects", timeMs: 1, session: null, writes: [write] });
}

const OWN = put("node");
const SESSION = COMMAND.encode({ kind: "open-session", timeMs: 1 });
const CLIENTS = put("thing");

/** A log from index 1 on. */
function logOf(commands: readonly Uint8Array[], commitIndex: number) {
  const entries = commands.map(
    (command, nth): Entry => ({ kind: "command", index: nth + 1, term: 1, command }),
  );
  // One at a time: more may not fit.
  return { firstIndex: 1, commitIndex, entries: (from: number) => entries.slice(from - 1, from) };
}

t.test("areThere() finds what a client wrote, and nothing else", async (t) => {
  let log = logOf([OWN, SESSION, OWN], 2);
  const writes = new ClientWrites(() => log, isOwn);
  t.notOk(writes.areThere(3));
  log = logOf([OWN, SESSION, CLIENTS, OWN], 2);
  t.notOk(writes.areThere(2), "before the place that is asked for there is none");
  t.ok(writes.areThere(3), "another leader's entry took the place of one that was looked at");
  log = logOf([OWN, SESSION, OWN, OWN], 4);
  t.notOk(writes.areThere(4), "it was taken back, too");
  log = logOf([OWN, SESSION, OWN, OWN, CLIENTS], 5);
  t.ok(writes.areThere(5));
  t.ok(writes.areThere(1), "once it is committed, it is there for good");
});

t.test("areThere() does not vouch for what the log has forgotten", async (t) => {
  const log = { ...logOf([OWN], 1), firstIndex: 2 };
  t.ok(new ClientWrites(() => log, isOwn).areThere(2));
});

t.test("areThere() passes over what the agents' own Kubernetes writes by itself", async (t) => {
  const create = (key: string): Uint8Array => {
    const request = TXN_REQUEST.encode({
      success: [{ put: { key: Buffer.from(key) } }],
    } as unknown as TxnRequest);
    return COMMAND.encode({ kind: "kv", timeMs: 1, session: null, method: "txn", request });
  };
  const counts = (first: Uint8Array, key: string): boolean =>
    new ClientWrites(() => logOf([first, create(key)], 2), isOwn).areThere(2);
  for (const key of ["minions/shop-1", "clusterroles/admin", "configmaps/default/kube-root-ca.crt"]) {
    t.notOk(counts(put("kubernetes"), `/registry/${key}`), key);
    t.ok(counts(OWN, `/registry/${key}`), "somebody else's Kubernetes");
  }
  for (const key of [
    ...[
      "deployments/default/admin",
      "secrets/kube-system/default",
      "configmaps/kube-system/mine",
      "namespaces/shop",
    ],
    ...[
      "clusterroles/administrator",
      "roles/default/system:x",
      "services/specs/default/till",
      "example.com/events/a",
    ],
  ])
    t.ok(counts(put("kubernetes"), `/registry/${key}`), key);
});
