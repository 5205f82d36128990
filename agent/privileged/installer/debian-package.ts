import { join } from "node:path";
import { runProgram } from "../../platform/process/run-program.ts";
import type { Manifest } from "../../protocol/artifacts/artifact.ts";
import type { Installed, InstalledRelease } from "../../protocol/artifacts/artifact-policy.ts";

/** Root may run apt at any time, so the installer compares its records with dpkg's before it reports them. */

const TIMEOUT_MS = 30_000;
// biome-ignore lint/suspicious/noTemplateCurlyInString: this is dpkg's syntax
const FIELDS = "${Package} ${Version}";
// biome-ignore lint/suspicious/noTemplateCurlyInString: this is dpkg's syntax
const STATE = "${db:Status-Status}";

/**
 * Returns the package that is named like the artifact, or else its first one. `directory` has the artifact's files. Packages that dpkg has
 * not installed do not count, because an operator's own hooks may do anything with them. Never rejects.
 */
export async function findMainPackage(
  { name, files }: Manifest,
  directory: string,
): Promise<InstalledRelease["package"]> {
  const packages = [];
  for (const file of files.filter((each) => each.name.endsWith(".deb"))) {
    const [fields] = (await show("dpkg-deb", FIELDS, join(directory, file.name))) ?? [];
    if (fields) packages.push({ name: fields[0] ?? "", version: fields[1] ?? "" });
  }
  const main = packages.find((each) => each.name === name) ?? packages[0];
  return main && (await readVersions())?.get(main.name) === main.version ? main : undefined;
}

/** Sets `actual` in each release whose package has been replaced or removed. Changes nothing if dpkg fails. */
export async function withActualVersions(installed: Installed): Promise<Installed> {
  const versions = Object.values(installed).some((each) => each.package) && (await readVersions());
  if (!versions) return installed;
  const compare = (release: InstalledRelease): InstalledRelease => {
    if (release.package === undefined) return release;
    const actual = versions.get(release.package.name) ?? null;
    return actual === release.package.version ? release : { ...release, actual };
  };
  return Object.fromEntries(Object.entries(installed).map(([name, release]) => [name, compare(release)]));
}

/** Resolves with the version of each installed package, or with null if dpkg fails. */
async function readVersions(): Promise<ReadonlyMap<string, string> | null> {
  const rows = await show("dpkg-query", `${FIELDS} ${STATE}`);
  const present = rows?.filter(([, , state]) => state !== "not-installed" && state !== "config-files");
  return present ? new Map(present.map(([name = "", version = ""]) => [name, version])) : null;
}

/** Resolves with the words of each line, or with null if the program fails. */
async function show(
  program: string,
  format: string,
  ...files: readonly string[]
): Promise<readonly string[][] | null> {
  const args = [`--showformat=${format}\n`, "--show", ...files];
  const printed = await runProgram(program, args, { timeoutMs: TIMEOUT_MS }).catch(() => null);
  const lines = printed?.trim().split("\n");
  return lines?.map((line) => line.split(" ")) ?? null;
}
