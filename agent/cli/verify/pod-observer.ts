import { readFile } from "node:fs/promises";
import { CLOSED_PORT, knock } from "../../platform/async/knock.ts";
import { randomHex, systemRandom } from "../../platform/random.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { SPEC_FILE } from "../../privileged/kubernetes-host/host.ts";
import type { Manifest } from "../../protocol/apps/manifest.ts";
import { KubernetesAuthority } from "../../protocol/kubernetes/authority.ts";
import { apiServiceAddressOf, PAUSE_IMAGE } from "../../services/kubernetes/box-layout.ts";
import { type BoxSpec, parseBoxSpec } from "../../services/kubernetes/box-spec.ts";
import { KubeClient } from "../../services/kubernetes/node/kube-client.ts";
import type { Pod } from "../../services/kubernetes/node/move-pods.ts";
import { type Part, SETTLED_MS, toParts } from "./part.ts";

export const NEW_PODS = "starting new pods";
const PROBES = "/api/v1/namespaces/kube-system/pods";
const PROBE_LABEL = "trivet/update-probe";

/**
 * Observes this box's pods, as root. It also starts an idle pod of its own, the probe. A drained box has no other pods, and running pods
 * outlive an update that breaks the container runtime or the network plugins.
 */
export class PodObserver {
  readonly #probe = `trivet-update-probe-${randomHex(systemRandom, 4)}`;

  /** Resolves with no parts if this box's API server does not respond. */
  async observe(): Promise<readonly Part[]> {
    return (await withClient((client, spec) => this.#observe(client, spec))) ?? [];
  }

  /** Deletes the probe, and any that an interrupted run has left. Never rejects. */
  async close(): Promise<void> {
    await withClient((client, spec) =>
      client.delete(`${PROBES}?labelSelector=${PROBE_LABEL}&${onBox(spec)}`),
    );
  }

  async #observe(client: KubeClient, spec: BoxSpec): Promise<readonly Part[]> {
    const pods = await client.list<Pod>(`/api/v1/pods?${onBox(spec)}`);
    const probe = pods.find(({ metadata }) => metadata.name === this.#probe);
    const path = `${PROBES}/${this.#probe}`;
    if (probe === undefined) await client.create(probeOn(spec, this.#probe));
    else if (probe.status.phase === "Failed") await client.delete(path);
    const isReachedFrom = (host: string): Promise<boolean> =>
      client.open({ host, path: `${path}:${CLOSED_PORT}/proxy/` }).then(
        () => true,
        (error: unknown) => messageOf(error).endsWith(`:${CLOSED_PORT}: connect: connection refused`),
      );
    const fromOthers = await Promise.all(spec.others.map(({ address }) => isReachedFrom(address)));
    return [
      ...toParts({
        [NEW_PODS]: probe && (await isServing(probe)),
        "access to pods from other boxes": fromOthers.includes(true),
        "access to Services": (await knock({ host: apiServiceAddressOf(spec.ranges), port: 443 })) === "open",
      }),
      ...(await Promise.all(pods.filter(isLongRunning).map(toPart))),
    ];
  }
}

/** Resolves with null after any error. Reads the spec each time, because a box that has just booted does not have one yet. */
async function withClient<T>(use: (client: KubeClient, spec: BoxSpec) => Promise<T>): Promise<T | null> {
  try {
    const spec = parseBoxSpec(JSON.parse(await readFile(SPEC_FILE, "utf8")));
    const root = new KubernetesAuthority(spec.secret).issue({ user: "root", group: "system:masters" });
    const client = new KubeClient(spec.certificates.root, root);
    return await use(client, spec).finally(() => client.close());
  } catch {
    return null;
  }
}

function onBox({ name }: BoxSpec): string {
  return `fieldSelector=spec.nodeName%3D${name}`;
}

function probeOn(box: BoxSpec, name: string): Manifest {
  return {
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name, namespace: "kube-system", labels: { [PROBE_LABEL]: "true" } },
    spec: {
      nodeName: box.name,
      tolerations: [{ operator: "Exists" }],
      automountServiceAccountToken: false,
      terminationGracePeriodSeconds: 0,
      containers: [{ name: "pause", image: PAUSE_IMAGE, imagePullPolicy: "Never" }],
    },
  };
}

function isLongRunning({ metadata, spec, status }: Pod): boolean {
  const isEnding = metadata.deletionTimestamp !== undefined || ["Succeeded", "Failed"].includes(status.phase);
  return spec.restartPolicy === "Always" && !isEnding && !metadata.labels?.[PROBE_LABEL];
}

async function toPart(pod: Pod): Promise<Part> {
  const { namespace, name, generateName } = pod.metadata;
  const containers = pod.status.containerStatuses ?? [];
  return {
    // The name leaves out a generated suffix, so that it also matches the pod's replacement.
    name: `the pod ${namespace}/${generateName ? `${generateName}*` : name}`,
    works: await isServing(pod),
    run: containers.map(({ restartCount }) => restartCount).join(),
    isUnsettled: containers.some(
      ({ lastState }) => Date.now() - Date.parse(lastState?.terminated?.finishedAt ?? "") < SETTLED_MS,
    ),
    mayLeave: true,
  };
}

/** True if the pod is ready, and this box can reach it. */
async function isServing({ status: { conditions = [], podIP } }: Pod): Promise<boolean> {
  const isReady = conditions.some(({ type, status }) => type === "Ready" && status === "True");
  return (
    isReady && podIP !== undefined && (await knock({ host: podIP, port: CLOSED_PORT })) !== "unreachable"
  );
}
