import { readdirSync } from "node:fs";
import { availableParallelism } from "node:os";
import { sep } from "node:path";
import { projectPath } from "../harness/project.ts";
import { DEADLINE_MS } from "../harness/until.ts";
import { LONG_FORMS } from "../system/long-forms.ts";
import type { TestFile } from "./run-file.ts";

/** Files that run side by side. */
export interface Stage {
  /** How many files run at the same time. */
  readonly jobs: number;
  /** The limit for each file. */
  readonly timeoutMs: number;
}

const SUFFIX = ".test.ts";
/** Tests spend some of their time waiting, so there is one job more than there are cores. Further jobs would only starve the agents. */
const JOBS = availableParallelism() + 1;

/** Each tier is a folder in `test/`. */
export const TIERS = {
  unit: { about: "needs only Node" },
  integration: { about: "parts of the agent with real threads, sockets and programs such as Mosquitto" },
  cluster: { about: "real agents" },
  system: { about: "root, Kubernetes, systemd, qemu, long forms and random seeds" },
};

/** The stages run one after the other. */
export const STAGES = {
  unit: { jobs: JOBS, timeoutMs: 5 * DEADLINE_MS },
  shared: { jobs: JOBS, timeoutMs: 10 * DEADLINE_MS },
  system: { jobs: 1, timeoutMs: 160 * DEADLINE_MS },
} satisfies Record<string, Stage>;

export function stageOf({ name }: TestFile): Stage {
  if (name.startsWith("unit/")) return STAGES.unit;
  return name.startsWith("system/") && name !== "system/smoke" ? STAGES.system : STAGES.shared;
}

/** Lists the test files and their long forms. A file is named by its path in `test/`, without the suffix: `unit/smoke`. */
export function listTestFiles(): readonly TestFile[] {
  const files = readdirSync(projectPath("test"), { recursive: true, encoding: "utf8" })
    .filter((path) => path.endsWith(SUFFIX))
    .sort()
    .map((path) => ({
      name: path.slice(0, -SUFFIX.length).replaceAll(sep, "/"),
      path: projectPath("test", path),
    }));
  for (const long of Object.keys(LONG_FORMS))
    if (!files.some(({ name }) => name === long))
      throw new Error(`test/system/long-forms.ts names ${long}, which does not exist.`);
  const repeated = files.filter(({ name }) => name in LONG_FORMS || name.startsWith("unit/"));
  return [...files, ...repeated.map(longFormOf)];
}

function longFormOf({ name, path }: TestFile): TestFile {
  const parameters = Object.entries(LONG_FORMS[name] ?? {}).map(([key, value]) => [
    `TEST_${key}`,
    String(value),
  ]);
  return { name: `system/long/${name}`, path, env: Object.fromEntries(parameters) };
}
