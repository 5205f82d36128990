import { once } from "node:events";
import { readdirSync, readFileSync, statSync } from "node:fs";
import { connect } from "node:http2";
import { createConnection, createServer, type Server } from "node:net";
import { basename, dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { load } from "js-yaml";
import { listenOnPath } from "../../platform/listen.ts";
import { message, nested, repeated, text } from "../../platform/protobuf.ts";
import type { GrpcMethod } from "../../services/etcd/grpc.ts";
import { GrpcServer } from "../../services/etcd/grpc-server.ts";
import { KubeMirror, type KubeObject } from "../../services/kubernetes/node/kube-client.ts";
import { deletePods, idOf, isMovable, type Pod } from "../../services/kubernetes/node/move-pods.ts";
import type { StartAddon } from "./addon.ts";

/**
 * A Kubernetes device plugin (k8s.io/kubelet/pkg/apis/deviceplugin/v1beta1). It offers the device files that match path patterns in
 * ConfigMaps, and the devices in the box's Container Device Interface (CDI) files. A device's id is its path or its CDI name.
 */

const DIRECTORY = "/var/lib/kubelet/device-plugins";
const KUBELET_SOCKET = `${DIRECTORY}/kubelet.sock`;
const CDI_DIRECTORIES = ["/etc/cdi", "/run/cdi"];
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
    read: ({ data = {} }: KubeObject & { data?: Record<string, string> }) => Object.entries(data),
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
  const cdi = new Map<string, Devices>();
  let devices: Devices = [];
  return () => {
    // Read each CDI file separately, so that a malformed file does not hide the devices in the other files.
    const paths = CDI_DIRECTORIES.flatMap(listDirectory).filter((path) => /\.(?:json|yaml)$/.test(path));
    const reads = paths.map((path) =>
      reconciler.ensure(`read ${path}`, null, async () => cdi.set(path, readCdi(path)), CDI_MS),
    );
    devices = [...findFiles(patterns.all.flat()), ...paths.flatMap((path) => cdi.get(path) ?? [])];
    reconciler.ensure("delete rejected pods", rejected.all, () => deletePods(client, rejected.all));
    // On startup the kubelet deletes all plugin sockets and then creates its own, so register again whenever its socket's ctime changes.
    const kubelet = statSync(KUBELET_SOCKET, { throwIfNoEntry: false })?.ctimeMs;
    const states = [...new Set(devices.map(([resource]) => resource))].map((resource) =>
      reconciler.ensure(
        `offer ${resource}`,
        kubelet ?? 0,
        async () => {
          servers.get(resource)?.close();
          const ids = () => [...new Set(devices.flatMap(([each, id]) => (each === resource ? [id] : [])))];
          const grpc = new GrpcServer({ ...context, methods: methodsFor(resource, ids) });
          const server = createServer((socket) => grpc.accept(socket, resource));
          servers.set(resource, server);
          await register(server, resource);
        },
        Number.POSITIVE_INFINITY,
      ),
    );
    return { isWorking: patterns.isKnown && [...reads, ...states].every((state) => state === "done") };
  };
};

type Devices = readonly (readonly [resource: string, id: string])[];

/** Returns the device files that match the patterns. Each `value` is a space-separated list of paths, whose file names may end in `*`. */
function findFiles(patterns: readonly (readonly [name: string, value: string])[]): Devices {
  return patterns.flatMap(([name, value]) =>
    (value.match(/\/\S+/g) ?? []).flatMap((pattern) =>
      listDirectory(dirname(pattern))
        .filter((path) => (pattern.endsWith("*") ? path.startsWith(pattern.slice(0, -1)) : path === pattern))
        .map((path) => [`trivet.local/${name}`, path] as const),
    ),
  );
}

interface CdiFile {
  readonly kind: string;
  readonly devices: readonly { readonly name: string; readonly containerEdits: object }[];
}

/** Returns each device in a CDI file once. NVIDIA's file lists each GPU twice (by index and by UUID), and also has an `all` entry. */
function readCdi(path: string): Devices {
  const { kind, devices } = load(readFileSync(path, "utf8")) as CdiFile;
  const single = devices.filter(({ name }) => name !== "all");
  const distinct = new Map(single.map(({ name, containerEdits }) => [JSON.stringify(containerEdits), name]));
  return [...distinct.values()].map((name) => [kind, `${kind}=${name}`] as const);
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
  const grant = ({ ids }: { readonly ids: readonly string[] }) => ({
    variables: [
      { name: `TRIVET_${basename(resource).toUpperCase().replace(/\W/g, "_")}`, value: ids.join() },
    ],
    files: ids
      .filter((id) => id.startsWith("/"))
      .map((id) => ({ containerPath: id, hostPath: id, permissions: "rw" })),
    cdiDevices: ids.filter((id) => !id.startsWith("/")).map((name) => ({ name })),
  });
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
