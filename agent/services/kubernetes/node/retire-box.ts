import { existsSync } from "node:fs";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { callHost } from "../host-client.ts";
import { HOST_SOCKET } from "../installation.ts";
import { changeRoster, withRetired } from "./roster.ts";

const RETRY_MS = 10_000;

interface RetireBoxOptions extends Context {
  readonly nodeId: string;
  readonly objects: ObjectsService;
}

/**
 * Runs after Kubernetes is turned off on this box. Stops the Kubernetes programs, then marks the box's Node for deletion. Retries on
 * errors, and rejects only if the scope closes.
 */
export function retireBox({ nodeId, objects, scope, logger }: RetireBoxOptions): Promise<void> {
  // A missing socket means that the package trivet-kubernetes was uninstalled, and uninstalling it stops all the programs.
  let hasStopped = !existsSync(HOST_SOCKET);
  return retry(scope, RETRY_MS, async () => {
    try {
      if (!hasStopped) await callHost("stop", null);
      hasStopped = true;
      return await changeRoster(objects, (roster) => withRetired(roster, nodeId));
    } catch (reason) {
      const level = hasStopped ? "debug" : "warn";
      logger.log(level, "Cannot remove this box from Kubernetes yet. Retrying.", { reason });
      return AGAIN;
    }
  });
}
