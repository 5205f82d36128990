import { once } from "node:events";
import { mkdir, rm } from "node:fs/promises";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import { join, resolve } from "node:path";
import { isDiskFullError } from "../../platform/files/directory.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { parseBackupPath } from "../gate/backup-path.ts";
import { serve } from "./rest-api.ts";
import { INCOMING, Refusal, StoredRepository } from "./stored-repository.ts";

/** `server/backups.mjs` stores the sites' backups, behind nginx. It has no key to them. */

const root = resolve(process.env["STATE_DIRECTORY"] ?? "backups");
const socket = join(process.env["RUNTIME_DIRECTORY"] ?? ".", "backups.sock");
const write = (line: string): void => void process.stderr.write(`${line}\n`);
const logger = createLineLogger({ level: () => "info", journal: false, write });
/** A site can reach only the repositories that head office has given it, which bounds this map. */
const repositories = new Map<string, StoredRepository>();

async function respond(request: IncomingMessage, response: ServerResponse): Promise<void> {
  try {
    const path = parseBackupPath(request.url ?? "");
    if (path === null) throw new Refusal(404, "Not Found");
    const key = `${path.site}/${path.repository}`;
    const repository = repositories.get(key) ?? new StoredRepository(root, path);
    repositories.set(key, repository);
    await serve(repository, path, request, response);
  } catch (reason) {
    if (response.headersSent || response.destroyed) return void response.destroy();
    if (!(reason instanceof Refusal)) logger.log("warn", "A request failed.", { url: request.url, reason });
    const fault = isDiskFullError(reason) ? new Refusal(507, "Disk Full") : new Refusal(500, "Disk Error");
    const { status, message } = reason instanceof Refusal ? reason : fault;
    // restic shows the status line, but only if it could send its whole request.
    request.resume();
    const send = () => response.writeHead(status, message).end();
    if (request.complete) send();
    else request.once("end", send);
  }
}

await rm(join(root, INCOMING), { recursive: true, force: true });
await mkdir(join(root, INCOMING), { recursive: true, mode: 0o700 });
await rm(socket, { force: true });
// An upload over a slow link takes long. nginx ends one that stalls, and limits the connections of each login.
const server = createServer(
  { requestTimeout: 3_600_000 },
  (request, response) => void respond(request, response),
);
await once(server.listen(socket), "listening");
logger.log("info", "The backup store is listening.", { root });
