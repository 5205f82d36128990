import { createProblem, type Problem } from "../../core/status/problems.ts";
import type { ProgramName } from "./box-layout.ts";

/** The state of Kubernetes that a box announces in its presence. */
export interface BoxState {
  /** The kubelet's version, such as `v1.34.3`. Empty until the kubelet has reported it. */
  readonly version: string;
  /** The programs that pass their health check. */
  readonly running: readonly ProgramName[];
  /** The add-ons that are currently working on this box. */
  readonly addons: readonly string[];
  /** True if the controller manager and the scheduler are running, starting or stopping on this box. */
  readonly hasControllers: boolean;
  /** True if the box's Node is ready and its programs are running. */
  readonly isReady: boolean;
  /** The number of pods that have not ended. */
  readonly pods: number;
  /** Roughly how much more the box's disk can take for volumes. */
  readonly roomBytes: number;
  /** The first few copies of volumes that the box has, and that no PersistentVolume refers to. */
  readonly setAside: readonly string[];
  /** `in use` if the box encrypts its pod traffic to all others; see `PodEncryption`. Null until the box has tried to set up WireGuard. */
  readonly wireGuard: "missing" | "ready" | "in use" | null;
  readonly problems: readonly Problem[];
}

export interface BoxReport extends Omit<BoxState, "problems" | "roomBytes" | "setAside" | "wireGuard"> {
  readonly nodeId: string;
  /** The name of the box's Kubernetes Node. */
  readonly name: string;
  readonly address: string;
  /** True if the box's agent is reachable. An unreachable box is reported as running nothing. */
  readonly isUp: boolean;
  /** If the box is out of service, a message with the reason and the progress of moving its pods. Otherwise null. */
  readonly out: string | null;
  /** The PersistentVolumeClaims that are stored on this box, as `namespace/name`. Pods that use them can run nowhere else. */
  readonly volumes: readonly string[];
}

/** The response of `/kubernetes/volumes`. A claim is `namespace/name`, and a copy is a directory with a volume's data. */
export interface VolumeList {
  readonly volumes: readonly {
    readonly claim: string;
    /** Null if the volume's box has left the cluster. */
    readonly box: string | null;
    readonly copy: string;
    /** A phrase that says where the data came from, or null if it has never been replaced. */
    readonly origin: string | null;
    /** A phrase that says how far a replacement of the data has come, or null if there is none. */
    readonly progress: string | null;
  }[];
  /** The copies on reachable boxes that nothing uses. `claim` is null if the claim has been deleted. */
  readonly setAside: readonly {
    readonly claim: string | null;
    readonly box: string;
    readonly copy: string;
  }[];
}

/** Kubernetes as one agent sees it: a part of `/status` and `/overview`. */
export interface KubernetesReport {
  /** One sentence, such as "3 of 3 nodes ready, 12 pods". */
  readonly health: string;
  /** True if all nodes are ready, the controllers are running, and no problem of Kubernetes needs attention. */
  readonly isWell: boolean;
  readonly boxes: readonly BoxReport[];
  /** The enabled add-ons. */
  readonly addons: readonly string[];
}

/**
 * Returns a problem that keeps Kubernetes, or a part of it, from working. Head office does not get `remedy`, so use that only for what needs
 * a login on the box, and put other advice into `text`.
 */
export function unhealthy(text: string, remedy?: string): Problem {
  return createProblem("kubernetes-is-not-healthy", "kubernetes", text, remedy);
}

export function describeBoxState({ isUp, isReady, out }: BoxReport): string {
  if (out) return "out of service";
  if (!isUp) return "unreachable";
  return isReady ? "ready" : "not ready";
}

/** Lists the box's running programs, for example "apiserver, containerd, kubelet". */
export function formatPrograms({ running }: BoxReport): string {
  return running.map((name) => name.replace("kube-", "")).join(", ");
}
