import { createHash } from "node:crypto";
import { readFile } from "node:fs/promises";
import { text } from "node:stream/consumers";
import { ADDON_NAMES } from "../../../core/config/settings.ts";
import { createProblem, type Problem } from "../../../core/status/problems.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Manifest } from "../../../protocol/apps/manifest.ts";
import { PORTS } from "../box-layout.ts";
import { unhealthy } from "../report.ts";
import { collectionOf, type KubeClient, KubeMirror, type KubeObject } from "./kube-client.ts";
import { activePodsSelector, formatPodName, idOf, type Pod } from "./move-pods.ts";
import type { LoopContext } from "./reconciler.ts";
import type { Roster } from "./roster.ts";

/**
 * An add-on is a file of Kubernetes objects in `configs/addons/`. The `Roster` determines which add-ons are enabled. The box that runs the
 * controllers applies their objects, and each box announces which add-ons work on it.
 */

/** The label of an add-on's owner object and of its pods. Its value is the add-on's name. */
export const ADDON_LABEL = "trivet.local/addon";
const VERSION_LABEL = "trivet.local/addon-version";

/** Returns the enabled add-ons. The boxes' `addons` settings override the choices of `trivet addon`, which override the defaults. */
export function enabledAddons({ boxes, addons }: Roster, hasSiteAddress: boolean): readonly string[] {
  const settings = Object.values(boxes).flatMap((box) => (box.addons ? [box.addons] : []));
  if (settings.length > 0) return ADDON_NAMES.filter((name) => settings.flat().includes(name));
  const choices: Roster["addons"] = {
    "network-policy": true,
    metrics: true,
    "load-balancer": hasSiteAddress,
    ...addons,
  };
  return ADDON_NAMES.filter((name) => choices[name]);
}

/** Returns the roster with the add-on enabled or disabled. Throws `bad-request` if a box's `addons` setting would override that. */
export function withAddon(roster: Roster, name: string, isEnabled: boolean): Roster {
  const box = Object.values(roster.boxes).find(({ addons }) => addons);
  if (box)
    throw new TrivetError(
      "bad-request",
      `The setting \`addons\` on ${box.name} lists the add-ons. Change or remove that setting.`,
    );
  return { ...roster, addons: { ...roster.addons, [name]: isEnabled } };
}

/**
 * Creates, updates or deletes the objects of an add-on. Their owner is an empty ClusterRole, which is replaced whenever the add-on changes.
 * Kubernetes' garbage collector then deletes the objects that only the old version had.
 */
export async function applyAddon(client: KubeClient, name: string, isEnabled: boolean): Promise<void> {
  const all = JSON.parse(await readFile(new URL("./addons.json", import.meta.url), "utf8"));
  const objects: readonly Manifest[] = all[name];
  const version = isEnabled
    ? createHash("sha256").update(JSON.stringify(objects)).digest("hex").slice(0, 8)
    : "none";
  const type = { apiVersion: "rbac.authorization.k8s.io/v1", kind: "ClusterRole" };
  const owner = {
    ...type,
    metadata: {
      name: `trivet:addon:${name}:${version}`,
      labels: { [ADDON_LABEL]: name, [VERSION_LABEL]: version },
    },
  };
  if (isEnabled) {
    const { uid } = (await client.apply(owner)).metadata;
    const ownerReferences = [{ ...type, name: owner.metadata.name, uid }];
    for (const object of objects)
      await client.apply({ ...object, metadata: { ...object.metadata, ownerReferences } });
  }
  await client.delete(
    `${collectionOf(owner)}?labelSelector=${encodeURIComponent(`${ADDON_LABEL}=${name},${VERSION_LABEL}!=${version}`)}`,
  );
}

const NETWORKING = "/apis/networking.k8s.io/v1";
/** The kind of object that each add-on implements. Kubernetes accepts such objects even while the add-on is disabled. */
const SERVED_BY = {
  "network-policy": { kind: "NetworkPolicy", path: `${NETWORKING}/networkpolicies` },
  "load-balancer": {
    kind: "LoadBalancer Service",
    path: "/api/v1/services?fieldSelector=spec.type%3DLoadBalancer",
  },
  ingress: { kind: "Ingress", path: `${NETWORKING}/ingresses` },
};

interface Served extends KubeObject {
  readonly status?: { readonly loadBalancer?: { readonly ingress?: unknown } };
}

/** Returns a problem if the scheduler finds no free device for the pod. Unlike CPU and memory, a device's resource has a domain. */
function findWait(pod: Pod): Problem | null {
  const { message = "" } = pod.status.conditions?.find(({ type }) => type === "PodScheduled") ?? {};
  const resource = /Insufficient (\S+\/\S*\w)/.exec(message)?.[1];
  if (resource === undefined) return null;
  return unhealthy(
    `The pod ${formatPodName(idOf(pod))} is waiting for a free ${resource}. Plug one in, or remove a workload that needs one.`,
  );
}

const WAITING_MAX = 5;
const CHECK_MS = 15_000;
const RECHECK_MS = 500;
const WARN_MS = 60_000;

/** The response of the program `addons` to `GET /status`. */
export type AddonsStatus = Pick<LocalAddons, "working" | "problems">;

/** The state of the add-ons on this box. */
export class LocalAddons {
  /** True if the program `addons` has responded to the last check. */
  isRunning = false;
  /** The add-ons that the program `addons` reports as working. */
  working: readonly string[] = [];
  /** One message for each object that the program cannot serve. */
  problems: readonly string[] = [];
  /** One problem for each disabled add-on that some object needs. */
  disabled: readonly Problem[] = [];
  /** False while Traefik's Service has no address, as when another Service has taken its ports. */
  hasIngressAddress = false;
  /** One problem for each of the first few pods that wait for a device. Such a pod has no box, so each agent reports it by itself. */
  waiting: readonly Problem[] = [];
  isSteady = true;
  readonly #options: LoopContext & { readonly client: KubeClient };
  /** Null until the add-on `devices` is first enabled, so that other sites are spared the watch. */
  #unscheduled: KubeMirror<Pod, Problem> | null = null;

  constructor(options: LoopContext & { readonly client: KubeClient }) {
    this.#options = options;
  }

  /** Schedules the checks that update the fields above. `inProgram` is the subset of `enabled` that the program `addons` implements. */
  reconcile(enabled: readonly string[], inProgram: readonly string[]): void {
    const { reconciler } = this.#options;
    const hasIngress = enabled.includes("ingress");
    this.isSteady =
      this.isRunning && this.working.join() === inProgram.join() && this.hasIngressAddress === hasIngress;
    reconciler.ensure(
      "check the add-ons",
      enabled,
      () => this.#check(hasIngress),
      this.isSteady ? CHECK_MS : RECHECK_MS,
    );
    reconciler.ensure("look for objects that need an add-on", enabled, () => this.#warn(enabled), WARN_MS);
    this.waiting = enabled.includes("devices") ? this.#findWaiting() : [];
  }

  #findWaiting(): readonly Problem[] {
    this.#unscheduled ??= new KubeMirror({
      ...this.#options,
      path: "/api/v1/pods",
      fieldSelector: activePodsSelector(""),
      read: findWait,
    });
    return this.#unscheduled.all.slice(0, WAITING_MAX);
  }

  async #check(hasIngress: boolean): Promise<void> {
    const { client } = this.#options;
    const response = client.open({ port: PORTS.addons, path: "/status" });
    // A failure needs no report of its own: the status lists each add-on that does not work.
    const status: AddonsStatus | null = await response.then(text).then(JSON.parse, () => null);
    this.isRunning = status !== null;
    this.working = status?.working ?? [];
    this.problems = status?.problems ?? [];
    const service = hasIngress
      ? await client.get<Served>("/api/v1/namespaces/kube-system/services/trivet-ingress")
      : null;
    this.hasIngressAddress = service?.status?.loadBalancer?.ingress !== undefined;
  }

  async #warn(enabled: readonly string[]): Promise<void> {
    const disabled: Problem[] = [];
    for (const [name, { kind, path }] of Object.entries(SERVED_BY)) {
      const objects = enabled.includes(name) ? [] : await this.#options.client.list<Served>(path);
      // Skip objects that have an address, since another controller must be serving them.
      const { metadata } = objects.find(({ status }) => !status?.loadBalancer?.ingress) ?? {};
      if (metadata)
        disabled.push(
          createProblem(
            "an-add-on-is-disabled",
            "kubernetes",
            `The ${kind} ${metadata.namespace}/${metadata.name} has no effect without the add-on ${name}.`,
            `Run: trivet addon enable ${name}`,
          ),
        );
    }
    this.disabled = disabled;
  }
}
