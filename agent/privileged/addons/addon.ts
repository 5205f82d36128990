import type { KubeClient } from "../../services/kubernetes/node/kube-client.ts";
import type { LoopContext } from "../../services/kubernetes/node/reconciler.ts";
import type { AddonsConfig } from "../kubernetes-host/programs.ts";

export interface AddonContext extends Omit<LoopContext, "nodeId">, AddonsConfig {
  readonly client: KubeClient;
}

export interface AddonState {
  readonly isWorking: boolean;
  /** One message for each object that the add-on cannot serve, including what to do about it. */
  readonly problems?: readonly string[];
}

/** Starts an add-on. The returned function runs in each round of the reconcile loop. */
export type StartAddon = (context: AddonContext) => () => AddonState;
