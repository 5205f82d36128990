// A CycloneDX SBOM of what `npm run build` has made, and of the programs that each `--upstream FILE` lists, such as configs/node.json.
//
// `npm sbom` describes the whole lock file, and only the bundled packages are kept. npm calls them optional tools for development,
// because it need not install them. But they are part of the program.
import { readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import sqlite from "node-sqlite3-wasm";
import { MANIFEST, PROJECT, printSize, run, SBOM, TO } from "./package.mjs";

/**
 * @typedef {{ "bom-ref": string, name: string, version: string }} Component
 * @typedef {{ ref: string, dependsOn: string[] }} Dependency
 * @typedef {{ metadata: { component: Component }, components: Component[], dependencies: Dependency[] }} Sbom
 */

const { values: flags } = parseArgs({
  options: { to: TO, upstream: { type: "string", multiple: true, default: [] } },
});
const options = [
  "--sbom-format=cyclonedx",
  "--sbom-type=application",
  "--package-lock-only",
  "--include=dev",
];
/** @type {Sbom} */
const sbom = JSON.parse(run("npm", "sbom", "--prefix", PROJECT, ...options));
// npm names the project after its folder.
Object.assign(sbom.metadata.component, { name: MANIFEST.name, description: MANIFEST.description });

// The build writes a heading there for each package that has a file in the bundle.
const notices = readFileSync(join(PROJECT, "dist/LICENSES.txt"), "utf8");
sbom.components = sbom.components
  .filter(({ name, version }) => notices.includes(`\n${name} ${version} (`))
  .map((each) => ({ ...each, scope: "required", properties: [] }));
const kept = new Set([sbom.metadata.component, ...sbom.components].map((each) => each["bom-ref"]));
sbom.dependencies = sbom.dependencies
  .filter(({ ref }) => kept.has(ref))
  .map(({ ref, dependsOn }) => ({ ref, dependsOn: dependsOn.filter((each) => kept.has(each)) }));
sbom.components = sbom.components.map((each) =>
  each.name === "node-sqlite3-wasm" ? { ...each, components: [describeSqlite()] } : each,
);
sbom.components.push(...flags.upstream.flatMap(describeUpstream));

const file = join(flags.to, SBOM);
writeFileSync(file, `${JSON.stringify(sbom, null, 2)}\n`);
printSize(file);

/**
 * The group of each program is the Debian package that ships it.
 * @param {string} path
 */
function describeUpstream(path) {
  /** @type {{ name: string, version: string, purl: string }[]} */
  const programs = JSON.parse(readFileSync(path, "utf8"));
  return programs.map(({ name, version, purl: template }) => {
    const purl = template.replace("VERSION", version);
    return {
      "bom-ref": purl,
      type: "application",
      group: `trivet-${basename(path, ".json")}`,
      name,
      version,
      purl,
    };
  });
}

/** SQLite is compiled into the wasm file, where npm does not see it. */
function describeSqlite() {
  const database = new sqlite.Database();
  const version = database.get("SELECT sqlite_version() AS version")?.["version"];
  database.close();
  return {
    type: "library",
    name: "sqlite",
    version,
    purl: `pkg:generic/sqlite@${version}`,
    licenses: [{ license: { id: "blessing" } }],
  };
}
