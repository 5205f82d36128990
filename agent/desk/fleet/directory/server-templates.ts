import { existsSync } from "node:fs";
import { mkdir, readFile, realpath } from "node:fs/promises";
import { isIPv6 } from "node:net";
import { dirname, join } from "node:path";
import { isLoopbackHost } from "../../../core/config/setting-kind.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { toText } from "../../../server/fleet/fleet-file.ts";

/** The files of `server/` that come from a release: its programs, and the templates in `configs/server/`. */

export const SERVER = "server";
export const BROKER_PORT = 8883;
export const WEB_PORT = 8443;
/** Has the templates that the files were made from. An upgrade needs them to tell the operator's edits from a release's changes. */
export const TEMPLATES_FILE = `${SERVER}/templates.json`;
const PROGRAMS = ["broker.mjs", "backups.mjs"];

/** Texts by their path in `server/`. */
export type Templates = Readonly<Record<string, string>>;

export interface Server {
  readonly fleet: string;
  /** The DNS name or IP address at which the sites reach the server. If that is a loopback address, the server listens only there. */
  readonly host: string;
  /** Where the server of commit 53a7e0c1 has offered packages. */
  readonly updatesPath?: string;
}

/** Resolves with this release's templates, and with those of the two builds that did not write `TEMPLATES_FILE`. */
export async function readTemplates(): Promise<
  Readonly<Record<"current" | "53a7e0c1" | "fe4f2127", Templates>>
> {
  const {
    "earlier/53a7e0c1.json": first,
    "earlier/fe4f2127.json": second,
    ...current
  } = JSON.parse(await readBundled("server.json"));
  return { current, "53a7e0c1": JSON.parse(first), fe4f2127: JSON.parse(second) };
}

export function fillTemplate(template: string, { fleet, host, updatesPath }: Server): string {
  const isLocal = isLoopbackHost(host);
  const webAddresses = isLocal ? [isIPv6(host) ? `[${host}]` : host] : ["0.0.0.0", "[::]"];
  const values: Readonly<Record<string, string | number | undefined>> = {
    FLEET: fleet,
    HOST: host,
    BROKER_PORT,
    WEB_PORT,
    BROKER_HOST: isLocal ? host : "",
    WEB_LISTENERS: webAddresses.map((address) => `listen ${address}:${WEB_PORT} ssl;`).join("\n    "),
    // Only the templates of 53a7e0c1 have these two.
    BROKER_LISTENER: isLocal ? `${BROKER_PORT} ${host}` : BROKER_PORT,
    UPDATES_PATH: updatesPath,
  };
  // `install.sh` fills in @DIRECTORY@, because only the server knows it.
  return template.replace(/@(\w+)@/g, (all, variable) => `${values[variable] ?? all}`);
}

/** An existing file keeps its mode, and a link keeps its target. */
export async function writeServerFile(name: string, text: string): Promise<void> {
  const path = join(SERVER, name);
  await mkdir(dirname(path), { recursive: true });
  if (existsSync(path)) await replaceFileAt(await realpath(path), text);
  else await replaceFileAt(path, text, name.endsWith(".sh") ? 0o755 : undefined);
}

/** Resolves with the names of the programs that were missing or different. */
export async function writePrograms(): Promise<readonly string[]> {
  const written: string[] = [];
  for (const name of PROGRAMS) {
    const text = await readBundled(name);
    const path = join(SERVER, name);
    if (existsSync(path) && (await readFile(path, "utf8")) === text) continue;
    await writeServerFile(name, text);
    written.push(name);
  }
  return written;
}

export function recordTemplates(templates: Templates): Promise<void> {
  return replaceFileAt(TEMPLATES_FILE, toText(templates));
}

function readBundled(name: string): Promise<string> {
  return readFile(new URL(`./${name}`, import.meta.url), "utf8");
}
