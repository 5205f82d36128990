import type { ConditionCode } from "./conditions.ts";

/** The kinds of problems. Each id is the anchor of an entry in docs/troubleshooting.md. Scripts rely on the ids, so they never change. */
export const PROBLEM_IDS = [
  "the-cluster-is-not-ready",
  "a-node-is-unreachable",
  "there-is-no-quorum",
  "too-few-nodes-vote",
  "a-node-is-catching-up",
  "a-node-is-stuck",
  "a-node-has-no-cluster-key",
  "nodes-use-different-keys",
  "there-are-two-clusters",
  "a-node-was-removed",
  "two-agents-share-an-identity",
  "a-disk-is-full",
  "a-disk-is-failing",
  "a-disk-is-slow",
  "data-is-corrupt",
  "logs-conflict",
  "a-backup-fails",
  "the-etcd-quota-is-exceeded",
  "the-agent-does-not-respond",
  "the-settings-are-invalid",
  "a-key-file-is-corrupt-or-exposed",
  "a-clock-is-wrong",
  "a-broker-is-unreachable-or-slow",
  "multicast-is-blocked",
  "the-kernel-cannot-run-kubernetes",
  "kubernetes-is-not-healthy",
  "kubernetes-needs-a-setup-step",
  "failover-does-not-work",
  "the-stream-misses-changes",
  "devices-reach-a-limit",
  "head-office-is-unreachable",
  "a-change-is-not-applied",
  "the-fleets-broker-fails-a-check",
] as const;
export type ProblemId = (typeof PROBLEM_IDS)[number];

export interface Problem {
  readonly id: ProblemId;
  /** One line for the user. Its wording may change in any release. */
  readonly text: string;
}

export const CONDITION_PROBLEMS: Readonly<Record<ConditionCode, ProblemId>> = {
  "identity-shared": "two-agents-share-an-identity",
  damaged: "data-is-corrupt",
  rejoining: "data-is-corrupt",
  "disk-low": "a-disk-is-full",
  "disk-critical": "a-disk-is-full",
  diverged: "data-is-corrupt",
  forked: "logs-conflict",
  incomplete: "a-node-is-catching-up",
  behind: "a-node-is-catching-up",
  "page-damaged": "data-is-corrupt",
  "no-snapshot-space": "a-disk-is-full",
  stuck: "a-node-is-stuck",
  "log-full": "a-node-is-stuck",
  "clock-off": "a-clock-is-wrong",
  "clocks-apart": "a-clock-is-wrong",
  "time-back": "a-clock-is-wrong",
  "backup-failed": "a-backup-fails",
  "etcd-full": "the-etcd-quota-is-exceeded",
};

export function problemsOf(id: ProblemId, texts: readonly string[] = []): Problem[] {
  return texts.map((text) => ({ id, text }));
}

/** Returns the address of a problem's entry, or of the whole page if `id` is null. `docs` is the directory that holds the documentation. */
export function entryOf(id: ProblemId | null, docs = "docs"): string {
  return `${docs}/troubleshooting.md${id === null ? "" : `#${id}`}`;
}
