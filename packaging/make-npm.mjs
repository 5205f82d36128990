// The npm package of what `npm run build` has made. It is what `npm pack` makes, but without another build, so that all packages of a
// release hold the same files.
import { join } from "node:path";
import { parseArgs } from "node:util";
import { PROJECT, printSize, run, TO } from "./package.mjs";

const { values: flags } = parseArgs({ options: { to: TO } });
const name = run(
  "npm",
  "pack",
  PROJECT,
  "--ignore-scripts",
  "--pack-destination",
  flags.to,
  "--loglevel=error",
);
printSize(join(flags.to, name.trim()));
