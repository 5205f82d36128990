import type { Raft } from "../../raft/raft.ts";
import type { Entry } from "../../raft/types.ts";
import { COMMAND } from "../../store/command.ts";
import { keyToString } from "../../store/data/kv.ts";
import { TXN_REQUEST, type TxnRequest } from "../../store/data/kv-messages.ts";
import type { ObjectWrite } from "../../store/data/objects.ts";
import { AUDIT_TOPIC } from "../../store/data/stream.ts";
import { publishes } from "../../store/data/stream-request.ts";
import type { KvWrite, Write } from "../../store/data/types.ts";
import { readSqlShape } from "../../store/sql/sql-shape.ts";

const BYTES_MAX = 256 * 1024;

export type ReadLog = Pick<Raft, "firstIndex" | "commitIndex" | "entries">;

/** Statements with these verbs cannot change anything unless an earlier statement has created a table. */
const ROW_VERBS = ["SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"];

/**
 * Detects whether the log contains data from a client, as opposed to the cluster's own writes. SQL that reads or writes rows does not count
 * by itself, because it fails unless earlier SQL created the table. A program that starts before its schema exists sends such SQL.
 */
export class ClientWrites {
  readonly #log: ReadLog;
  readonly #isOwn: (write: ObjectWrite) => boolean;
  /** The entries up to this index are committed and contain no client writes, so they need not be searched again. */
  #searchedIndex = 0;
  #hasFound = false;
  /**
   * True if the agents run Kubernetes. The keys that Kubernetes creates by default then do not count as client data. They are safe to lose
   * when two clusters merge, because the agents then restart the API server.
   */
  #hasKubernetes = false;

  /** `isOwn` returns true for an object that the cluster itself wrote. */
  constructor(log: ReadLog, isOwn: (write: ObjectWrite) => boolean) {
    this.#log = log;
    this.#isOwn = isOwn;
  }

  /** True if there is a client write at or before `index`, or if the log was compacted and such a write cannot be ruled out. */
  existUpTo(index: number): boolean {
    const log = this.#log;
    if (this.#hasFound || log.firstIndex !== 1) return true;
    const committed = Math.min(index, log.commitIndex);
    if (this.#find(this.#searchedIndex + 1, committed)) this.#hasFound = true;
    else this.#searchedIndex = Math.max(this.#searchedIndex, committed);
    // Search the uncommitted entries on every call, because they can still be replaced.
    return this.#hasFound || this.#find(committed + 1, index);
  }

  #find(from: number, to: number): boolean {
    for (let next = from; next <= to;) {
      const entries = this.#log.entries(next, to, BYTES_MAX);
      if (entries.some((entry) => this.#isClientWrite(entry))) return true;
      next += entries.length;
    }
    return false;
  }

  #isClientWrite(entry: Entry): boolean {
    if (entry.kind !== "command") return false;
    const command = COMMAND.decode(entry.command);
    if (command.kind === "batch") return command.writes.some((write) => this.#isFromClient(write));
    if (command.kind !== "objects") return command.kind === "load";
    this.#hasKubernetes ||= command.writes.some((write) => "key" in write && write.key.kind === "kubernetes");
    return !command.writes.every(this.#isOwn);
  }

  #isFromClient(write: Write): boolean {
    if (write.kind === "sql") return write.statements.some(({ sql }) => !needsTable(sql));
    if (write.kind === "kv") return !this.#hasKubernetes || addsToDefaults(write);
    // A new box audits the documents that it applies. That must not keep it from joining the other boxes.
    return publishes(write.request, AUDIT_TOPIC);
  }
}

function needsTable(sql: string): boolean {
  const { verb, isExplain } = readSqlShape(sql);
  return isExplain || ROW_VERBS.includes(verb);
}

/**
 * The keys that Trivet's Kubernetes creates by default. If nodes boot before their network is up, each bootstraps its own cluster and
 * writes these keys within seconds. The keys must not prevent those clusters from merging later. All other keys count as user data. So if a
 * future Kubernetes release adds a default key, that key can block a merge, but no data is lost.
 */
const DEFAULTS = [
  "(?:apiregistration.k8s.io|csinodes|events|flowschemas|ipaddresses|leases|minions)/.*",
  "(?:prioritylevelconfigurations|ranges|serviceaccounts/kube-system)/.*",
  "(?:(?:cluster)?role(?:binding)?s(?:/kube-\\w+)?|priorityclasses)/(?:system[:-]|trivet:).*",
  "rolebindings/default/trivet:.*",
  "clusterrole(?:binding)?s/(?:cluster-admin|admin|edit|view)",
  "(?:configmaps|roles)/kube-system/(?:extension-apiserver|kube-apiserver)-.*",
  "configmaps/[^/]*/kube-root-ca.crt|serviceaccounts/[^/]*/default",
  "namespaces/(?:default|kube-node-lease|kube-public|kube-system|trivet)",
  "(?:endpointslices|services/\\w+)/(?:default/kubernetes|kube-system/kube-dns|trivet/.*)",
  "[\\w/]+/kube-system/trivet-.*|ingressclasses/traefik",
  "validatingadmissionpolic(?:ies|ybindings)/trivet-.*",
  "servicecidrs/kubernetes|storageclasses/local-path",
];
const DEFAULT_KEY = new RegExp(`^(?:compact_rev_key|/registry/(?:${DEFAULTS.join("|")}))$`);

/** True if a request may write a key outside `DEFAULT_KEY`. A plain `put` always counts, because an API server only uses transactions. */
export function addsToDefaults({ method, request }: KvWrite): boolean {
  return method === "put" || (method === "txn" && putsOtherKey(TXN_REQUEST.decode(request)));
}

function putsOtherKey({ success, failure }: TxnRequest): boolean {
  return [...success, ...failure].some(
    ({ put, txn }) => txn !== null || (put !== null && !DEFAULT_KEY.test(keyToString(put.key))),
  );
}
