import { chmod, mkdir, readdir, readFile, rm, stat } from "node:fs/promises";
import { join } from "node:path";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { desiredState, type SiteDocuments } from "../../../protocol/documents/desired-state.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import { openSealedValues, refused } from "../../../protocol/documents/fleet-document.ts";
import { PROGRAM_CONFIG_KIND } from "../store/fleet-objects.ts";

/** The maximum number of configured programs for one site, after merging all documents and rules. */
const PROGRAMS_MAX = 100;
/** The store's limit on writes in one log entry. */
const WRITES_MAX = 100;
const TIMEOUT_MS = 10_000;
/** The files are world-readable because programs run as other users. */
const DIRECTORY_MODE = 0o755;
const FILE_MODE = 0o644;
/** A file with decrypted secrets is readable only by the agent's group, which is `trivet-apps` under systemd. */
const SECRET_MODE = 0o640;

/** Returns each program's configuration, not yet decrypted. Throws `document-refused` if there are too many or a value cannot be decrypted. */
export function programConfigTexts(
  documents: SiteDocuments,
  enrolment: Enrolment,
): ReadonlyMap<string, string> {
  const { programs } = desiredState(documents, { ...enrolment, node: null });
  if (Object.keys(programs).length > PROGRAMS_MAX)
    throw refused(`this site would have more than ${PROGRAMS_MAX} apps`);
  openSealedValues(programs, enrolment);
  return new Map(Object.entries(programs).map(([name, content]) => [name, formatConfig(content)]));
}

/** Decrypts the sealed values in a program's configuration, or returns null if it has none. Throws `document-refused` if one is for another site. */
export function decryptProgramConfig(text: string, enrolment: Enrolment): string | null {
  const content: unknown = JSON.parse(text);
  const opened = formatConfig(openSealedValues(content, enrolment));
  return opened === formatConfig(content) ? null : opened;
}

function formatConfig(content: unknown): string {
  return `${JSON.stringify(content, null, 2)}\n`;
}

/** Atomically writes `<name>.json` for each configuration that has changed, and deletes all other `.json` files. Other files are left alone. */
export async function writeProgramFiles(
  directory: string,
  texts: ReadonlyMap<string, string>,
  enrolment: Enrolment,
): Promise<void> {
  const isNew = (await mkdir(directory, { recursive: true })) !== undefined;
  if (isNew) await chmod(directory, DIRECTORY_MODE);
  const wanted = new Map([...texts].map(([name, text]) => [`${name}.json`, text]));
  for (const name of await readdir(directory))
    if (name.endsWith(".json") && !wanted.has(name)) await rm(join(directory, name));
  for (const [name, stored] of wanted) {
    const path = join(directory, name);
    const opened = decryptProgramConfig(stored, enrolment);
    const [text, mode] = opened === null ? [stored, FILE_MODE] : [opened, SECRET_MODE];
    const isSame = (await readFile(path, "utf8").catch(() => null)) === text;
    if (!isSame || ((await stat(path)).mode & 0o777) !== mode) await replaceFileAt(path, text, mode);
  }
}

/** Stores the programs' configurations as cluster objects, which programs on any node can read. Rejects as `ObjectsService.write` does. */
export async function storeProgramConfigs(
  objects: Pick<ObjectsService, "list" | "write">,
  texts: ReadonlyMap<string, string>,
): Promise<void> {
  const where = { kind: PROGRAM_CONFIG_KIND, namespace: "" };
  const found = await objects.list({ ...where, level: "weak", limit: PROGRAMS_MAX, timeoutMs: TIMEOUT_MS });
  const present = new Map(found.objects.map(({ name, body }) => [name, Buffer.from(body).toString()]));
  const gone = [...present.keys()].filter((name) => !texts.has(name));
  const changed = [...texts].filter(([name, text]) => present.get(name) !== text);
  const writes = [
    ...gone.map((name) => ({ kind: "delete", key: { ...where, name }, revision: null }) as const),
    ...changed.map(
      ([name, text]) =>
        ({ kind: "put", key: { ...where, name }, body: Buffer.from(text), revision: null }) as const,
    ),
  ];
  for (let at = 0; at < writes.length; at += WRITES_MAX)
    await objects.write(writes.slice(at, at + WRITES_MAX), { timeoutMs: TIMEOUT_MS });
}
