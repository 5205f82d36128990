import { existsSync } from "node:fs";
import { freemem } from "node:os";
import type { KubernetesMode, Settings } from "../../core/config/settings.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";

/** An agent without Kubernetes loads only this file from this folder, plus `node/retire-box.ts` if Kubernetes was turned off. */

/** The socket of the root program. It exists wherever the package trivet-kubernetes is installed. */
export const HOST_SOCKET = "/run/trivet-kubernetes.sock";
/** Where the box's API server reaches the agent, unless the setting `etcd-socket` names another path. */
export const ETCD_SOCKET = "/run/trivet/etcd.sock";

/** The directory for images, containers and volumes. */
export const STATE_DIRECTORY = "/var/lib/trivet-kubernetes";

const MEMORY_BYTES_MIN = 2 ** 30;
/** A marker file in the data directory of a box that has too little memory. */
const SMALL_FILE = "too-small-for-kubernetes";

/**
 * Decides whether this box runs Kubernetes. `auto` requires a service manager, because an agent that was started by hand must not touch the
 * box's Kubernetes. Free memory is checked only before Kubernetes first starts, so later load cannot change the result.
 */
export async function findKubernetesMode(
  agent: {
    readonly settings: Pick<Settings, "kubernetes">;
    readonly manager: object | null;
    readonly directory: Directory;
  },
  box = { has: existsSync as (path: string) => boolean, availableBytes: freemem },
): Promise<KubernetesMode> {
  const { settings, manager, directory } = agent;
  if (settings.kubernetes !== "auto") return settings.kubernetes;
  if (manager === null || !box.has(HOST_SOCKET)) return "absent";
  // Check for a subdirectory, because on a flashed box `STATE_DIRECTORY` is a mount point that exists before Kubernetes first runs.
  if (box.has(`${STATE_DIRECTORY}/containerd`)) return "on";
  if ((await readWholeFile(directory, SMALL_FILE)) !== null) return "small";
  if (box.availableBytes() >= MEMORY_BYTES_MIN) return "on";
  await replaceWholeFile(directory, SMALL_FILE, new Uint8Array());
  return "small";
}
