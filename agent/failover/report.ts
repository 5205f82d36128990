/** Failover as one agent sees it: a part of `/status` and `/overview`. What becomes of pods is in `KubernetesReport`. */
export interface FailoverReport {
  /** The name of the box that holds the site address; null if none does. */
  readonly holder: string | null;
  /** Where the site address is, and which boxes only vote, a sentence each. */
  readonly notes: readonly string[];
  /** What is wrong and what to do, a sentence each. */
  readonly troubles: readonly string[];
}
