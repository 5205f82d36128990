import { once } from "node:events";
import { readdirSync, readFileSync, statSync } from "node:fs";
import { connect } from "node:http2";
import { createConnection, createServer, type Server } from "node:net";
import { basename, dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseYaml } from "../../core/config/parse-yaml.ts";
import { message, nested, repeated, text } from "../../platform/encoding/protobuf.ts";
import { listenOnPath } from "../../platform/listen.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { GrpcMethod } from "../../services/grpc/grpc.ts";
import { GrpcServer } from "../../services/grpc/grpc-server.ts";
import { KubeMirror, type KubeObject } from "../../services/kubernetes/node/kube-client.ts";
import { deletePods, idOf, isMovable, type Pod } from "../../services/kubernetes/node/move-pods.ts";
import type { StartAddon } from "./addon.ts";
import { type Device, findDevice, nameOf, overlaps, RESOURCE_PREFIX } from "./device.ts";
import { watchHolders } from "./device-holders.ts";

/**
 * A Kubernetes device plugin (k8s.io/kubelet/pkg/apis/deviceplugin/v1beta1). It offers the device files that match path patterns in
 * ConfigMaps, and the devices in the box's Container Device Interface (CDI) files.
 */

const DIRECTORY = "/var/lib/kubelet/device-plugins";
const KUBELET_SOCKET = `${DIRECTORY}/kubelet.sock`;
const CDI_DIRECTORIES = ["/etc/cdi", "/run/cdi"];
/** The ConfigMap in `configs/addons/devices.yaml`. */
const BUILT_IN = "trivet-devices";
const CDI_MS = 30_000;
const POLL_MS = 1_000;
const REGISTER_MS = 10_000;

const REGISTER = message({ version: text(1), endpoint: text(2), resource: text(3) });
const DEVICES = message({ devices: repeated(nested(1, () => message({ id: text(1), health: text(2) }))) });
const REQUESTS = message({ containers: repeated(nested(1, () => message({ ids: repeated(text(1)) }))) });
const GRANT = message({
  variables: repeated(nested(1, () => message({ name: text(1), value: text(2) }))),
  files: repeated(
    nested(3, () => message({ containerPath: text(1), hostPath: text(2), permissions: text(3) })),
  ),
  cdiDevices: repeated(nested(5, () => message({ name: text(1) }))),
});
const GRANTS = message({ containers: repeated(nested(1, () => GRANT)) });

export const startDevices: StartAddon = (context) => {
  const { reconciler, client, name } = context;
  const patterns = new KubeMirror({
    ...context,
    path: "/api/v1/namespaces/kube-system/configmaps",
    labelSelector: "trivet.local/devices",
    read: ({ metadata, data = {} }: KubeObject & Partial<Patterns>) => ({ name: metadata.name, data }),
  });
  // After a reboot, the kubelet rejects pods whose devices are not registered yet. Their controllers create replacements but leave the
  // rejected pods behind, so this add-on deletes them.
  const rejected = new KubeMirror({
    ...context,
    path: "/api/v1/pods",
    fieldSelector: `spec.nodeName=${name},status.phase=Failed`,
    read: (pod: Pod) =>
      pod.status.reason === "UnexpectedAdmissionError" && isMovable(pod) ? idOf(pod) : null,
  });
  const servers = new Map<string, Server>();
  const cdi = new Map<string, readonly CdiDevice[]>();
  const checkHolders = watchHolders(context);
  let offered: readonly Device[] = [];
  return () => {
    // Without the patterns, every pod would seem to have lost its device.
    if (!patterns.isKnown) return { isWorking: false };
    // Read each CDI file separately, so that a malformed file does not hide the devices in the other files.
    const paths = CDI_DIRECTORIES.flatMap(listDirectory).filter((path) => /\.(?:json|yaml)$/.test(path));
    const reads = paths.map((path) =>
      reconciler.ensure(`read ${path}`, null, async () => cdi.set(path, readCdi(path)), CDI_MS),
    );
    const devices = paths
      .flatMap((path) => cdi.get(path) ?? [])
      .flatMap(({ kind, name, files }) => findDevice(kind, name, files));
    // A file belongs to its CDI device, or else to the first pattern that matches it. CDI devices may share files, as parts of one GPU do.
    for (const file of findFiles(patterns.all))
      if (!devices.some((device) => overlaps(device, file))) devices.push(file);
    const { isKnown, stale, problems } = checkHolders(devices);
    // A device that a pod holds under an old name is offered again only once that pod has ended.
    offered = isKnown ? devices.filter((device) => !stale.some((held) => overlaps(held, device))) : [];
    reconciler.ensure("delete rejected pods", rejected.all, () => deletePods(client, rejected.all));
    // On startup the kubelet deletes all plugin sockets and then creates its own, so register again whenever its socket's ctime changes.
    const kubelet = statSync(KUBELET_SOCKET, { throwIfNoEntry: false })?.ctimeMs;
    const states = [...new Set(offered.map(({ resource }) => resource))].map((resource) =>
      reconciler.ensure(
        `offer ${resource}`,
        kubelet ?? 0,
        async () => {
          servers.get(resource)?.close();
          const ids = () => [
            ...new Set(offered.flatMap((each) => (each.resource === resource ? [each.id] : []))),
          ];
          const grpc = new GrpcServer({ ...context, methods: methodsFor(resource, ids) });
          const server = createServer((socket) => grpc.accept(socket, resource));
          servers.set(resource, server);
          await register(server, resource);
        },
        Number.POSITIVE_INFINITY,
      ),
    );
    return { isWorking: isKnown && [...reads, ...states].every((state) => state === "done"), problems };
  };
};

/** A ConfigMap. Each value is a space-separated list of paths, whose file names may end in `*`. */
interface Patterns {
  readonly name: string;
  readonly data: Readonly<Record<string, string>>;
}

/** Returns the device files that match the patterns. The operator's ConfigMaps come first, sorted so that a restart changes nothing. */
function findFiles(configMaps: readonly Patterns[]): readonly Device[] {
  const rank = ({ name }: Patterns): string => `${name === BUILT_IN ? 1 : 0} ${name}`;
  const patterns = [...configMaps]
    .sort((a, b) => (rank(a) < rank(b) ? -1 : 1))
    .flatMap(({ data }) => Object.entries(data));
  return patterns.flatMap(([name, value]) =>
    (value.match(/\/\S+/g) ?? []).flatMap((pattern) =>
      listDirectory(dirname(pattern))
        .filter((path) => (pattern.endsWith("*") ? path.startsWith(pattern.slice(0, -1)) : path === pattern))
        .flatMap((path) => findDevice(RESOURCE_PREFIX + name, path, [path])),
    ),
  );
}

interface CdiFile {
  readonly kind: string;
  readonly devices: readonly {
    readonly name: string;
    readonly containerEdits?: {
      readonly deviceNodes?: readonly { readonly path: string; readonly hostPath?: string }[];
    };
  }[];
}

interface CdiDevice {
  readonly kind: string;
  /** The fully qualified name, such as `nvidia.com/gpu=0`. */
  readonly name: string;
  readonly files: readonly string[];
}

/** Returns each device in a CDI file once. NVIDIA's file lists each GPU twice (by index and by UUID), and also has an `all` entry. */
function readCdi(path: string): readonly CdiDevice[] {
  const { kind, devices } = parseYaml(readFileSync(path, "utf8"), {}).documents[0] as CdiFile;
  const single = devices.filter(({ name }) => name !== "all");
  const distinct = new Map(single.map((device) => [JSON.stringify(device.containerEdits), device]));
  return [...distinct.values()].map(({ name, containerEdits }) => ({
    kind,
    name: `${kind}=${name}`,
    files: (containerEdits?.deviceNodes ?? []).map(({ path, hostPath }) => hostPath ?? path),
  }));
}

function listDirectory(directory: string): readonly string[] {
  try {
    return readdirSync(directory).map((name) => join(directory, name));
  } catch {
    // A missing directory is normal, because most patterns are for devices that this box does not have.
    return [];
  }
}

function methodsFor(resource: string, ids: () => readonly string[]): ReadonlyMap<string, GrpcMethod> {
  const grant = (request: { readonly ids: readonly string[] }) => {
    const names = request.ids.map((id) => nameOf({ id }));
    // The kubelet's list lags behind, so it may ask for a device that has just gone to another resource.
    if (!request.ids.every((id) => ids().includes(id)))
      throw new TrivetError("not-found", `${names.join()} is no longer a ${resource}.`);
    return {
      variables: [
        { name: `TRIVET_${basename(resource).toUpperCase().replace(/\W/g, "_")}`, value: names.join() },
      ],
      files: names
        .filter((name) => name.startsWith("/"))
        .map((path) => ({ containerPath: path, hostPath: path, permissions: "rw" })),
      cdiDevices: names.filter((name) => !name.startsWith("/")).map((name) => ({ name })),
    };
  };
  const methods: Readonly<Record<string, GrpcMethod>> = {
    GetDevicePluginOptions: { unary: async () => new Uint8Array() },
    Allocate: {
      unary: async (request) => GRANTS.encode({ containers: REQUESTS.decode(request).containers.map(grant) }),
    },
    ListAndWatch: {
      async stream({ send }, { signal }) {
        for (let sent: string | undefined; !signal.aborted; await delay(POLL_MS)) {
          if (sent === ids().join()) continue;
          sent = ids().join();
          await send(DEVICES.encode({ devices: ids().map((id) => ({ id, health: "Healthy" })) }));
        }
      },
    },
  };
  return new Map(Object.entries(methods).map(([name, method]) => [`/v1beta1.DevicePlugin/${name}`, method]));
}

/** Makes `server` listen, and asks the kubelet to connect to it. */
async function register(server: Server, resource: string): Promise<void> {
  const endpoint = `${resource.replace("/", "-")}.sock`;
  await listenOnPath(server, join(DIRECTORY, endpoint));
  const request = REGISTER.encode({ version: "v1beta1", endpoint, resource });
  const prefix = Buffer.alloc(5);
  prefix.writeUInt32BE(request.length, 1);
  // Ignore errors on the HTTP/2 session, because they also make the request below fail.
  const kubelet = connect("http://kubelet", { createConnection: () => createConnection(KUBELET_SOCKET) }).on(
    "error",
    () => undefined,
  );
  try {
    const headers = {
      ":method": "POST",
      ":path": "/v1beta1.Registration/Register",
      "content-type": "application/grpc",
      te: "trailers",
    };
    const call = kubelet
      .request(headers)
      .end(Buffer.concat([prefix, request]))
      .resume();
    // A failed gRPC call has no body, so its `grpc-status` arrives in the headers instead of the trailers.
    const [response] = await once(call, "response", { signal: AbortSignal.timeout(REGISTER_MS) });
    if (response["grpc-status"] !== undefined) throw new Error(response["grpc-message"]);
  } finally {
    kubelet.destroy();
  }
}
