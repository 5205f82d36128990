import { hasAddress } from "../../services/failover/address-probe.ts";
import { KubeMirror, type KubeObject, warningEvent } from "../../services/kubernetes/node/kube-client.ts";
import type { AddonContext, StartAddon } from "./addon.ts";

/** Writes the site address into the status of LoadBalancer Services. kube-proxy then forwards their ports at that address. */

export interface Service extends KubeObject {
  readonly spec: {
    readonly loadBalancerClass?: string;
    readonly ports: readonly { readonly protocol: string; readonly port: number }[];
  };
  readonly status: { readonly loadBalancer: { readonly ingress?: readonly { readonly ip?: string }[] } };
}

export const startLoadBalancer: StartAddon = (context) => {
  const { siteAddress, reservedPorts, reconciler } = context;
  if (siteAddress === null)
    context.logger.log("error", "The add-on load-balancer needs the setting `site-address`.");
  const services = new KubeMirror({
    ...context,
    path: "/api/v1/services",
    fieldSelector: "spec.type=LoadBalancer",
    // A Service with a class belongs to another controller.
    read: (service: Service) => (service.spec.loadBalancerClass ? null : service),
  });
  return () => {
    // Only the box that holds the site address writes the status, so that boxes with different settings do not overwrite each other.
    if (services.all.length > 0 && siteAddress !== null && hasAddress(siteAddress))
      for (const [service, conflict] of findConflicts(services.all, reservedPorts))
        reconciler.ensure(
          `update the Service ${idOf(service)}`,
          [conflict, service.metadata.uid, service.status],
          () => update(context, service, conflict),
        );
    return { isWorking: services.isKnown && siteAddress !== null };
  };
};

/** Maps each Service to a message about its port conflict, or to null. Services that already have the address win, then older ones. */
export function findConflicts(
  services: readonly Service[],
  reservedPorts: readonly number[],
): ReadonlyMap<Service, string | null> {
  const rank = ({ status, metadata }: Service): string =>
    `${status.loadBalancer.ingress ? 0 : 1} ${metadata.creationTimestamp} ${metadata.uid}`;
  const users = new Map(reservedPorts.map((port) => [`${port}/TCP`, "the boxes themselves"]));
  const conflicts = new Map<Service, string | null>();
  for (const service of [...services].sort((a, b) => (rank(a) < rank(b) ? -1 : 1))) {
    const ports = service.spec.ports.map(({ port, protocol }) => `${port}/${protocol}`);
    const taken = ports.find((port) => users.has(port));
    conflicts.set(
      service,
      taken ? `Port ${taken} of the site address is used by ${users.get(taken)}. Choose another port.` : null,
    );
    if (!taken) for (const port of ports) users.set(port, `the Service ${idOf(service)}`);
  }
  return conflicts;
}

async function update(
  { client, clock, siteAddress }: AddonContext,
  { metadata, status }: Service,
  conflict: string | null,
): Promise<void> {
  const { namespace = "", name, uid, resourceVersion } = metadata;
  const ip = conflict === null ? siteAddress : undefined;
  if (status.loadBalancer.ingress?.[0]?.ip !== ip)
    await client.patch(`/api/v1/namespaces/${namespace}/services/${name}/status`, {
      status: { loadBalancer: { ingress: ip ? [{ ip }] : null } },
    });
  if (conflict === null) return;
  const event = { id: resourceVersion, reason: "PortInUse", message: conflict, wallMs: clock.wallMs() };
  await client.create(warningEvent({ kind: "Service", namespace, name, uid }, event));
}

function idOf({ metadata }: Service): string {
  return `${metadata.namespace}/${metadata.name}`;
}
