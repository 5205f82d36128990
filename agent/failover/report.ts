/** The failover part of `/status` and `/overview`. Moved pods are listed in `KubernetesReport`. */
export interface FailoverReport {
  /** The name of the box that holds the site address; null if none does. */
  readonly holder: string | null;
  /** Messages that say where the site address is and which boxes only vote. */
  readonly notes: readonly string[];
  /** One message per problem, including what to do about it. */
  readonly troubles: readonly string[];
}
