// The npm package of what `npm run build` has made. It gets a package.json of its own, without dependencies: they are in the bundle
// already, and npx would download them again.
import { cpSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { isDocument, isPackage, MANIFEST, PROJECT, run, scratchDirectory, TO } from "./package.mjs";

const FIELDS = ["name", "version", "description", "license", "type", "engines", "bin"];

const { values: flags } = parseArgs({ options: { to: TO } });
const root = scratchDirectory();
for (const name of ["dist", "LICENSE", "README.md"])
  cpSync(join(PROJECT, name), join(root, name), { recursive: true, filter: (path) => !isPackage(path) });
cpSync(join(PROJECT, "docs"), join(root, "docs"), { recursive: true, filter: isDocument });
const manifest = Object.fromEntries(FIELDS.map((field) => [field, MANIFEST[field]]));
writeFileSync(join(root, "package.json"), `${JSON.stringify(manifest, null, 2)}\n`);
const file = join(
  flags.to,
  run("npm", "pack", root, "--pack-destination", flags.to, "--loglevel=error").trim(),
);
process.stdout.write(`${file}: ${statSync(file).size} bytes\n`);
