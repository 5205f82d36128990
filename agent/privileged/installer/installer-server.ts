import { createServer, type IncomingMessage, type Server, type ServerResponse } from "node:http";
import { finished, PassThrough, type Readable } from "node:stream";
import * as v from "valibot";
import { jsonText, parse } from "../../core/config/schema.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { errorTraits } from "../../platform/errors.ts";
import { claimedUser, type Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type OpenArtifact, openArtifact } from "../../protocol/artifacts/artifact.ts";
import { checkArtifact, readTrust, storeSuccessions } from "../../protocol/artifacts/artifact-policy.ts";
import { DOCUMENT_BYTES_MAX } from "../../protocol/documents/fleet-document.ts";
import type { InstallRequest, Transaction } from "../../services/update/transaction.ts";
import { withActualVersions } from "./debian-package.ts";
import type { Installer } from "./installer.ts";

const UPLOAD = /^POST \/artifact\?id=([0-9a-f]{16})&sha256=([0-9a-f]{64})(?:&wanted=([\w.,-]*))?$/;
const SUCCESSIONS = jsonText(v.array(v.string()));
const CONNECTIONS_MAX = 16;
/** The idle timeout of a connection, so that a stalled upload cannot block the installer. */
const QUIET_MS_MAX = 60_000;

interface InstallerServerOptions {
  readonly installer: Installer;
  /** The directory with the public keys (`*.pem`) of the trusted artifact signers. */
  readonly trustedKeys: string;
  /** The caller on this socket. The socket's permissions let no other user connect. */
  readonly who: "root" | "agent";
  readonly logger: Logger;
}

/**
 * Creates the HTTP server for one of the installer's Unix sockets. Errors have the agent's format, `{"code", "error"}`.
 * - `POST /artifact?id=ID&sha256=HASH[&wanted=NAME,...]` uploads an artifact, and responds once its files are stored. See `InstallRequest`.
 * - `POST /successions` takes a JSON list of successions, and stores those that replace a trusted key.
 * - `GET /transaction` returns the current installation, or else the last one.
 */
export function createInstallerServer(options: InstallerServerOptions): Server {
  const { installer, trustedKeys, who, logger } = options;
  // Serve the agent's requests one at a time. An upload from before an agent restart may still be queued in the socket, and the new agent's
  // `GET /transaction` must see its result.
  const order = new Semaphore(who === "agent" ? 1 : CONNECTIONS_MAX);

  const install = async (request: IncomingMessage, asked: InstallRequest): Promise<unknown> => {
    const artifact = await openArtifact(detachBody(request));
    const { name, version } = artifact.manifest;
    const keyId = await checkArtifact(artifact, await readTrust(trustedKeys, logger));
    const caller = { who, ...claimedUser(request.headers), from: "socket" };
    logger.log("audit", "Audit: request accepted.", { ...caller, what: `install ${name} ${version}`, keyId });
    // Suspend the idle timeout while the upload waits for the `download-enter` hooks, which have their own timeout.
    request.setTimeout(0);
    const files = (): ReturnType<OpenArtifact["files"]> => {
      request.setTimeout(QUIET_MS_MAX);
      return artifact.files();
    };
    return installer.install({ ...artifact, files }, asked);
  };

  const replaceKeys = async (request: IncomingMessage): Promise<unknown> => {
    const refuse = (): Error =>
      new TrivetError("bad-parameter", "The body must be a JSON list of successions.");
    const body = await readLimited(request);
    const offered = parse(SUCCESSIONS, body.toString(), refuse);
    if (await storeSuccessions(trustedKeys, logger, offered))
      logger.log("audit", "Audit: request accepted.", {
        who,
        from: "socket",
        what: "replace the artifact key",
      });
    return {};
  };

  const handle = async (request: IncomingMessage): Promise<unknown> => {
    const what = `${request.method} ${request.url}`;
    if (what === "GET /transaction") return report(installer.transaction);
    if (what === "POST /successions") return replaceKeys(request);
    const [, id, sha256, wanted] = UPLOAD.exec(what) ?? [];
    if (id && sha256)
      return install(request, { id, sha256, isUnattended: who === "agent", wanted: wanted?.split(",") });
    throw new TrivetError("not-found", `Unknown request ${what}. Use POST /artifact or GET /transaction.`);
  };

  const server = createServer((request, response) => {
    order
      .run(() => handle(request))
      .then(
        (body) => send(response, 200, body),
        (error: unknown) => {
          const status = isTrivetError(error) ? errorTraits(error.code).http : 500;
          if (status === 500) logger.log("error", "Internal error in the installer.", { error });
          const known = isTrivetError(error)
            ? error
            : { code: "internal", message: "Internal error. See journalctl -u trivet-firmware." };
          send(response, status, { code: known.code, error: known.message });
        },
      )
      // Drain the rest of the body, since a client that is still sending would not read the response.
      .finally(() => request.unpipe().resume());
  });
  server.maxConnections = CONNECTIONS_MAX;
  server.requestTimeout = 0;
  server.timeout = QUIET_MS_MAX;
  return server;
}

/** Successions come from a document, so they are no larger than one. */
async function readLimited(request: IncomingMessage): Promise<Buffer> {
  let body = Buffer.alloc(0);
  for await (const chunk of detachBody(request)) {
    body = Buffer.concat([body, chunk]);
    if (body.length > DOCUMENT_BYTES_MAX)
      throw new TrivetError("too-large", "The successions are too large.");
  }
  return body;
}

/** Returns the body as a separate stream. Destroying that stream leaves the connection open, so a response can still be sent. */
function detachBody(request: IncomingMessage): Readable {
  const body = request.pipe(new PassThrough());
  // `finished` also fires for a request that was already closed while it waited in the queue.
  finished(request, (error) => error && body.destroy(new Error("the connection closed during the upload")));
  return body;
}

async function report(transaction: Transaction | null): Promise<Transaction> {
  if (transaction === null) throw new TrivetError("not-found", "No installation is recorded on this box.");
  // During an installation, dpkg has versions that may still be rolled back.
  if (transaction.step !== "end") return transaction;
  return { ...transaction, installed: await withActualVersions(transaction.installed) };
}

function send(response: ServerResponse, status: number, body: unknown): void {
  response.writeHead(status, { "content-type": "application/json" }).end(`${JSON.stringify(body)}\n`);
}
