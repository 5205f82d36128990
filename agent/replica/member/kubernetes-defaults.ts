import { textOf } from "../../store/data/kv.ts";
import { TXN_REQUEST, type TxnRequest } from "../../store/data/kv-messages.ts";
import type { KvCommand } from "../../store/data/types.ts";

/**
 * The keys that Trivet's Kubernetes creates by default. Nodes that boot before their network is up each found a cluster and write these
 * keys within seconds, which must not prevent the clusters from merging. Unlisted keys count as user data. So a new default key in a future
 * Kubernetes release can block a merge, but cannot cause data loss.
 */
const DEFAULTS = [
  "(?:apiregistration.k8s.io|csinodes|events|flowschemas|ipaddresses|leases|minions)/.*",
  "(?:prioritylevelconfigurations|ranges|serviceaccounts/kube-system)/.*",
  "(?:(?:cluster)?role(?:binding)?s(?:/kube-\\w+)?|priorityclasses)/(?:system[:-]|trivet:).*",
  "clusterrole(?:binding)?s/(?:cluster-admin|admin|edit|view)",
  "(?:configmaps|roles)/kube-system/(?:extension-apiserver|kube-apiserver)-.*",
  "configmaps/[^/]*/kube-root-ca.crt|serviceaccounts/[^/]*/default",
  "namespaces/(?:default|kube-node-lease|kube-public|kube-system|trivet)",
  "(?:endpointslices|services/\\w+)/(?:default/kubernetes|trivet/sql)",
  "servicecidrs/kubernetes|storageclasses/local-path",
];
const DEFAULT_KEY = new RegExp(`^(?:compact_rev_key|/registry/(?:${DEFAULTS.join("|")}))$`);

/** Returns true if a command may write a key that is not a default key. An API server puts keys only in transactions. */
export function addsToDefaults({ method, request }: KvCommand): boolean {
  return method === "put" || (method === "txn" && putsOtherKey(TXN_REQUEST.decode(request)));
}

function putsOtherKey({ success, failure }: TxnRequest): boolean {
  return [...success, ...failure].some(
    ({ put, txn }) => txn !== null || (put !== null && !DEFAULT_KEY.test(textOf(put.key))),
  );
}
