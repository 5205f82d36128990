import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse, request as sendRequest } from "node:http";
import { pipeline } from "node:stream/promises";
import type { Output } from "../../cli/command.ts";
import { isSameSecret, parseAuthorization } from "../../core/security/access-tokens.ts";
import { responseTo } from "../../platform/async/http-response.ts";
import { publicCode } from "../../platform/errors.ts";
import { formatUrl, listenOn } from "../../platform/listen.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { knownFleet, knownSite } from "../../server/fleet/fleet-file.ts";
import type { Connection } from "../../server/fleet/with-broker.ts";
import { LOOPBACK, withKubernetesProxy } from "./kubernetes-proxy.ts";

import { Site } from "./site.ts";
import { withTunnels } from "./tunnel-client.ts";

const TOKEN_IN_URL = /\/\?token=([\w-]*)$/;

export interface ConnectRequest {
  readonly connection: Connection;
  readonly site: string;
  /** Null for the box that holds the uplink. */
  readonly node: string | null;
  /** With this, only standard input and output are connected, to this box's SSH server. */
  readonly sshBox: string | undefined;
}

/** Serves a site's API and Kubernetes on loopback ports until the process is stopped. Rejects if the broker closes the connection. */
export function connect(request: ConnectRequest, print: (output: Output) => void): Promise<void> {
  const name = knownSite(knownFleet(), request.site);
  return withTunnels(request.connection, async (client) => {
    await client.follow([name]);
    const box = request.sshBox;
    // The host name ends in the site's id, so that ssh keeps the host keys of different sites apart.
    if (box !== undefined)
      return proxySsh(
        new Site(client, name, box.endsWith(`.${name}`) ? box.slice(0, -name.length - 1) : box),
      );
    const site = await new Site(client, name, request.node).prepare("api");
    const dashboard = await serveApi(site);
    await withKubernetesProxy(
      name,
      () => site.open("kubernetes"),
      async (kubeconfig) => {
        const { grant } = client.person;
        const proxyCommand = `trivet site connect ${name} --ssh %h`;
        const lines = [
          `Connected to site ${name} as ${grant.name} (${grant.role}). Press Ctrl-C to disconnect.`,
          "",
          `Dashboard    ${dashboard}`,
          `Kubernetes   export KUBECONFIG=${kubeconfig}`,
          `SSH          ssh -o ProxyCommand='${proxyCommand}' root@BOX.${name}    # in this directory`,
        ];
        print({ result: { dashboard, kubeconfig, proxyCommand }, text: lines });
        await client.broker.closed;
        throw new TrivetError("broker-unreachable", "The broker has closed the connection. Connect again.");
      },
    );
  });
}

async function proxySsh(box: Site): Promise<void> {
  const tunnel = await box.open("ssh");
  // ssh ends its ProxyCommand with SIGHUP. Close the tunnel then, or the box would keep it for another minute.
  process.once("SIGHUP", () => tunnel.destroy());
  process.stdin.pipe(tunnel).pipe(process.stdout, { end: false });
  await once(tunnel, "close");
}

/** Serves the site's API and dashboard to those who have a new random token. Resolves with a URL that has the token. */
async function serveApi(site: Site): Promise<string> {
  const token = randomBytes(24).toString("base64url");
  const server = createServer({ requestTimeout: 0 }, (incoming, outgoing) => {
    const { url = "", headers } = incoming;
    // The page's own requests carry the token in Referer. A cookie would go to every port on this machine, and so to other users.
    const linked = (TOKEN_IN_URL.exec(url) ?? TOKEN_IN_URL.exec(headers.referer ?? ""))?.[1];
    if (isSameSecret(parseAuthorization(headers.authorization) ?? linked ?? "", token))
      forward(site, incoming, outgoing).catch((error: unknown) => fail(outgoing, 502, error));
    else
      fail(outgoing, 401, new TrivetError("no-token", "Open the URL that trivet site connect has printed."));
  });
  return `${formatUrl("http", LOOPBACK.host, await listenOn(server, LOOPBACK, "--site"))}/?token=${token}`;
}

/** Passes a request on. The site sees its Host and Origin headers, and rejects the requests of other web pages by them. */
async function forward({ agent }: Site, incoming: IncomingMessage, outgoing: ServerResponse): Promise<void> {
  const {
    cookie: _cookie,
    referer: _referer,
    authorization: _authorization,
    connection: _connection,
    ...headers
  } = incoming.headers;
  const sent = sendRequest({
    agent,
    method: incoming.method,
    path: incoming.url?.replace(TOKEN_IN_URL, "/"),
    headers,
  });
  outgoing.once("close", () => outgoing.writableFinished || sent.destroy());
  const response = await responseTo(incoming.pipe(sent), Infinity);
  outgoing
    .writeHead(response.statusCode ?? 502, { ...response.headers, "referrer-policy": "same-origin" })
    .flushHeaders();
  await pipeline(response, outgoing);
}

function fail(outgoing: ServerResponse, status: number, error: unknown): void {
  if (outgoing.headersSent) return void outgoing.destroy();
  const code = error instanceof TrivetError ? publicCode(error.code) : "tunnel-failed";
  outgoing
    .writeHead(status, { "content-type": "application/json" })
    .end(JSON.stringify({ code, error: messageOf(error) }));
}
