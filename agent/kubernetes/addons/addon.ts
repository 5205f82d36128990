import type { AddonsConfig } from "../host/programs.ts";
import type { KubeClient } from "../node/kube-client.ts";
import type { LoopContext } from "../node/reconciler.ts";

export interface AddonContext extends Omit<LoopContext, "nodeId">, AddonsConfig {
  readonly client: KubeClient;
}

/** Starts an add-on. The returned function runs in each round of the reconcile loop, and returns true if the add-on works. */
export type StartAddon = (context: AddonContext) => () => boolean;
