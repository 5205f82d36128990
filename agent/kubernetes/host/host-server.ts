import { createServer, type IncomingMessage, type Server, type ServerResponse } from "node:http";
import { json } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { Semaphore } from "../../platform/async/semaphore.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { parseBoxSpec, parseVolumeName } from "../box-spec.ts";
import { type HostVerbs, IMPORT_MS } from "../host-client.ts";
import type { Host } from "./host.ts";
import { exportImage, importImages, keepImages, receiveImage, tryImage } from "./images.ts";

const BODY_BYTES_MAX = 256 * 1024;
/** A box runs 110 pods at most, and each may wait for its volume. */
const CONNECTIONS_MAX = 128;

/** Serves `HostVerbs` as `POST /VERB`, with JSON or an archive as request and response. A failure returns its reason as text. */
export function createHostServer(host: Host, logger: Logger): { server: Server; isBusy: () => boolean } {
  // Separate locks keep a long import or deletion from delaying a route change.
  const [box, images, volumes] = [new Semaphore(1), new Semaphore(1), new Semaphore(1)];
  type Handler = (request: IncomingMessage, response: ServerResponse) => Promise<unknown>;
  const inTurn =
    (turns: Semaphore, work: (argument: unknown) => Promise<unknown>): Handler =>
    async (request) => {
      const argument = await argumentOf(request);
      return turns.run(() => work(argument));
    };
  const verbs: Readonly<Record<keyof HostVerbs, Handler>> = {
    apply: inTurn(box, (spec) => host.apply(parseBoxSpec(spec))),
    stop: inTurn(box, () => host.stop()),
    "import-images": inTurn(images, importImages),
    "try-image": inTurn(images, tryImage),
    "keep-images": inTurn(images, keepImages),
    // An export takes no lock, since two boxes that fetch from each other would deadlock.
    "export-image": async (request, response) =>
      pipeline(exportImage(await argumentOf(request)), response, { end: false }),
    "receive-image": (request) => images.run(() => receiveImage(request)),
    "create-volume": inTurn(volumes, (name) => host.createVolume(parseVolumeName(name))),
    "delete-volume": inTurn(volumes, (name) => host.deleteVolume(parseVolumeName(name))),
  };
  let running = 0;
  const server = createServer({ requestTimeout: IMPORT_MS }, async (request, response) => {
    const [, verb] = Object.entries(verbs).find(([name]) => request.url === `/${name}`) ?? [];
    running++;
    try {
      if (verb === undefined || request.method !== "POST" || running > CONNECTIONS_MAX) throw refusal();
      response.end(JSON.stringify(await verb(request, response)));
    } catch (reason) {
      logger.log("warn", "A request failed.", { request: request.url, reason });
      if (response.headersSent) response.destroy();
      else response.writeHead(isTrivetError(reason, "bad-request") ? 400 : 500).end(messageOf(reason));
    }
    running--;
  });
  server.maxConnections = CONNECTIONS_MAX;
  return { server, isBusy: () => running > 0 };
}

async function argumentOf(request: IncomingMessage): Promise<unknown> {
  if (!(Number(request.headers["content-length"]) <= BODY_BYTES_MAX)) throw refusal();
  return json(request);
}

function refusal(): TrivetError {
  return new TrivetError("bad-request", "The trivet-kubernetes service rejected the request.");
}
