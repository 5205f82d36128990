import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, renameSync, rmSync } from "node:fs";
import { createServer as createHttpServer } from "node:http";
import { createServer } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { createSecureContext } from "node:tls";
import { systemClock as clock } from "../../platform/clock.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { Gate } from "./gate.ts";
import { WebRights } from "./rights.ts";

/**
 * `server/broker.mjs`, the fleet's broker: it runs Mosquitto behind a `Gate`, with the files in the working directory. It also checks the
 * logins for nginx.
 */

const SOCKET = "mosquitto.sock";
const DATABASE = "mosquitto.db";
const UNUSABLE = `${DATABASE}.unusable`;

interface Config {
  /** An empty host stands for all addresses. */
  readonly host: string;
  readonly port: number;
  readonly mosquitto: readonly [program: string, ...args: string[]];
}

const config: Config = JSON.parse(readFileSync("broker.json", "utf8"));
const write = (line: string): void => void process.stderr.write(`${line}\n`);
const logger = createLineLogger({ level: () => "info", journal: false, write });

/** Resolves with the process once it is ready, or with null if it exits first. */
function startMosquitto(): Promise<ChildProcess | null> {
  const [program, ...args] = config.mosquitto;
  const child = spawn(program, args, { stdio: ["ignore", "inherit", "pipe"] });
  return new Promise((resolve, reject) => {
    createInterface({ input: child.stderr }).on("line", (line) => {
      write(line);
      if (line.endsWith(" running")) resolve(child);
    });
    child.once("close", () => resolve(null)).once("error", reject);
  });
}

/** The database has only retained messages. The sites report again when they connect, and head office sends them what they lack. */
async function startWithoutDatabase(): Promise<ChildProcess | null> {
  if (!existsSync(DATABASE)) return null;
  renameSync(DATABASE, UNUSABLE);
  const child = await startMosquitto();
  if (child === null) renameSync(UNUSABLE, DATABASE);
  else
    logger.log("warn", "Mosquitto could not load its database, and has started without it.", {
      keptAs: UNUSABLE,
    });
  return child;
}

const tls = createSecureContext({ cert: readFileSync("tls.crt"), key: readFileSync("tls.key") });
let mosquitto: ChildProcess | null = null;
// Mosquitto reads its passwords again on SIGHUP, and saves its database on the other two.
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"] as const)
  process.on(signal, () => mosquitto?.kill(signal) ?? (signal === "SIGHUP" || process.exit(1)));
process.once("exit", () => mosquitto?.kill());
mosquitto = (await startMosquitto()) ?? (await startWithoutDatabase());
if (mosquitto === null) process.exit(1);
mosquitto.once("close", (code) => process.exit(code ?? 1));

let rights = new WebRights();
process.on("SIGHUP", () => {
  rights = new WebRights();
});
const loginsPath = join(process.env["RUNTIME_DIRECTORY"] ?? ".", "logins.sock");
rmSync(loginsPath, { force: true });
const logins = createHttpServer((request, response) => {
  const { status, headers } = rights.judge(request, clock.wallMs());
  response.writeHead(status, headers).end();
});
await once(logins.listen({ path: loginsPath, readableAll: true, writableAll: true }), "listening");

const gate = new Gate({ clock, logger, tls, brokerPath: SOCKET });
const server = createServer({ noDelay: true, keepAlive: true }, (socket) => void gate.serve(socket));
await once(
  server.listen({ port: config.port, ...(config.host && { host: config.host }), backlog: 4_096 }),
  "listening",
);
server.on("error", (reason) => logger.log("warn", "Cannot accept a connection.", { reason }));
logger.log("info", "The broker is listening.", { port: config.port });
