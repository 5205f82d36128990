import type { KeyObject } from "node:crypto";
import { readdir, readFile } from "node:fs/promises";
import { createServer, type IncomingMessage, type Server, type ServerResponse } from "node:http";
import { join } from "node:path";
import { PassThrough, type Readable } from "node:stream";
import type { Context } from "../../platform/async/context.ts";
import { errorTraits } from "../../platform/errors.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import { claimedUser, type Logger } from "../../platform/logger.ts";
import { randomHex } from "../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type Manifest, type OpenArtifact, openArtifact } from "../artifact.ts";
import { parseTrustedKey, verifySigned } from "../signature.ts";
import type { Installer } from "./installer.ts";

const ID_BYTES = 8;
const CONNECTIONS_MAX = 16;
/** The idle timeout of a connection, so that a stalled upload cannot block the installer. */
const QUIET_MS_MAX = 60_000;

interface InstallerServerOptions extends Pick<Context, "random" | "logger"> {
  readonly installer: Installer;
  /** The directory with the public keys (`*.pem`) of the trusted artifact signers. */
  readonly trustedKeys: string;
  readonly systemFiles: SystemFiles;
}

/**
 * Creates the installer's HTTP server for its Unix socket. Errors have the agent's format, `{"code", "error"}`.
 * - `POST /artifact` uploads an artifact, and responds once its files are stored.
 * - `GET /transaction` returns the current installation, or else the last one.
 */
export function createInstallerServer(options: InstallerServerOptions): Server {
  const { installer, trustedKeys, systemFiles, random, logger } = options;

  const install = async (request: IncomingMessage): Promise<unknown> => {
    const artifact = await openArtifact(detachBody(request));
    const { name, version } = artifact.manifest;
    const trusted = await readTrustedKeys(trustedKeys, logger);
    const keyId = verifySigned("artifact", artifact.manifestBytes, artifact.signatures, trusted);
    await checkBoard(artifact.manifest, systemFiles);
    const caller = { who: "root", ...claimedUser(request.headers), from: "socket" };
    logger.log("audit", "Audit: request accepted.", { ...caller, what: `install ${name} ${version}`, keyId });
    // Suspend the idle timeout while the upload waits for the `download-enter` hooks, which have their own timeout.
    request.setTimeout(0);
    const files = (): ReturnType<OpenArtifact["files"]> => {
      request.setTimeout(QUIET_MS_MAX);
      return artifact.files();
    };
    return installer.install({ ...artifact, files }, randomHex(random, ID_BYTES));
  };

  const handle = async (request: IncomingMessage): Promise<unknown> => {
    const what = `${request.method} ${request.url}`;
    if (what === "GET /transaction" && installer.transaction !== null) return installer.transaction;
    if (what === "GET /transaction")
      throw new TrivetError("not-found", "No installation is recorded on this box.");
    if (what === "POST /artifact") return install(request);
    throw new TrivetError("not-found", `Unknown request ${what}. Use POST /artifact or GET /transaction.`);
  };

  const server = createServer((request, response) => {
    handle(request)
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

/** Returns the body as a separate stream, which can be destroyed without closing the connection needed for the response. */
function detachBody(request: IncomingMessage): Readable {
  const body = request.pipe(new PassThrough());
  request.once("close", () => {
    if (!request.complete) body.destroy(new Error("the connection closed during the upload"));
  });
  return body;
}

function send(response: ServerResponse, status: number, body: unknown): void {
  response.writeHead(status, { "content-type": "application/json" }).end(`${JSON.stringify(body)}\n`);
}

/** An optional file with this box's board names, one per line. It overrides the device tree, and also works on boxes without one. */
const OWN_NAMES = "etc/trivet/board";
const DEVICE_TREE = "proc/device-tree/compatible";

/** Throws `wrong-board` if the artifact is not for this box. */
async function checkBoard({ compatible }: Manifest, files: SystemFiles): Promise<void> {
  if (compatible.length === 0) return;
  const text = (await files.read(OWN_NAMES)) ?? (await files.read(DEVICE_TREE)) ?? "";
  const names = text.split(/[\0\n]/).filter(Boolean);
  if (compatible.some((name) => names.includes(name))) return;
  throw new TrivetError(
    "wrong-board",
    `The artifact is for ${compatible.join(" or ")}, but this box is ${names.join(", ") || "an unknown board"}. To override, set the board name in /${OWN_NAMES}.`,
  );
}

/**
 * Reads the `*.pem` keys in a directory, or none if the directory is missing. An invalid file is logged and skipped, since the artifact
 * being installed may be the one that replaces it.
 */
async function readTrustedKeys(directory: string, logger: Logger): Promise<readonly KeyObject[]> {
  const names = (await unlessMissing(readdir(directory))) ?? [];
  const paths = names.filter((name) => name.endsWith(".pem")).map((name) => join(directory, name));
  const keys: KeyObject[] = [];
  for (const path of paths) {
    try {
      keys.push(parseTrustedKey(await readFile(path, "utf8"), path));
    } catch (reason) {
      logger.log("error", "Skipping an unreadable trusted key.", { path, reason });
    }
  }
  return keys;
}
