import { randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import type { Socket } from "node:net";
import { join } from "node:path";
import { createServer } from "node:tls";
import { createTemporaryDirectory } from "../../cli/whole-database.ts";
import { formatUrl, listenOn } from "../../platform/listen.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { buildKubeconfig, KubernetesAuthority } from "../../protocol/kubernetes/authority.ts";
import { splice } from "../../protocol/tunnel/frames.ts";
import { formatYaml } from "../fleet/directory/document-file.ts";
import { SECRET_MODE } from "../fleet/directory/secrets.ts";

export const LOOPBACK = { host: "127.0.0.1", port: 0 };

/**
 * Serves a site's Kubernetes API on a loopback port, and calls `use` with the path of a kubeconfig for it. Each connection gets a tunnel
 * from `open`. The certificates come from a CA that exists only in this process, so they keep other users out, and work nowhere else.
 */
export async function withKubernetesProxy<T>(
  site: string,
  open: () => Promise<Socket>,
  use: (path: string) => Promise<T>,
): Promise<T> {
  const authority = new KubernetesAuthority(randomBytes(32).toString("hex"));
  const ca = authority.certify(authority);
  const own = authority.issue({ user: "proxy", names: [LOOPBACK.host] });
  const server = createServer({ ...own, ca, requestCert: true, noDelay: true }, (socket) => {
    socket.on("error", () => socket.destroy());
    open().then(
      (tunnel) => splice(socket, tunnel),
      (error: unknown) => socket.resume().end(refusal(messageOf(error))),
    );
  });
  server.on("tlsClientError", (_error, socket) => socket.destroy());
  const url = formatUrl("https", LOOPBACK.host, await listenOn(server, LOOPBACK, "--site"));
  await using temporary = await createTemporaryDirectory();
  try {
    const path = join(temporary.directory, "kubeconfig");
    const kubeconfig = buildKubeconfig(new Map([[site, url]]), ca, authority.issue({ user: "operator" }));
    await writeFile(path, formatYaml(kubeconfig), { mode: SECRET_MODE });
    return await use(path);
  } finally {
    server.close();
  }
}

/** Returns an HTTP response with a Kubernetes `Status`, whose message clients show. */
function refusal(message: string): string {
  const body = JSON.stringify({ kind: "Status", apiVersion: "v1", status: "Failure", code: 503, message });
  const headers = `content-type: application/json\r\ncontent-length: ${Buffer.byteLength(body)}\r\nconnection: close`;
  return `HTTP/1.1 503 Service Unavailable\r\n${headers}\r\n\r\n${body}`;
}
