import { readdirSync, readFileSync } from "node:fs";
import { basename, join } from "node:path";
import { marksIn } from "./rewrite-source.ts";

/** The agent code that the simulator runs unmodified: these whole folders, and the listed files of `membership`. */
const FOLDERS = ["core/raft", "core/log", "core/replica"];
const FILES = [
  "cluster-planner.ts",
  "expendable.ts",
  "join.ts",
  "membership-check.ts",
  "membership-controller.ts",
  "open-storage.ts",
];
/** The simulator's own files that have marks. */
const OWN = ["model/model-store.ts", "model/kv-clients.ts", "checks/lease-watch.ts"].map((name) =>
  join("..", "test", "sim", name),
);

/** The names of all marks in those files. `root` is the checkout. */
export function listMarks(root: string): readonly string[] {
  const agent = join(root, "agent");
  const filesIn = (folder: string): readonly string[] =>
    readdirSync(join(agent, folder), { recursive: true, encoding: "utf8" })
      .filter((name) => name.endsWith(".ts"))
      .sort()
      .map((name) => join(folder, name));
  const ofMembership = filesIn("core/membership").filter((path) => FILES.includes(basename(path)));
  return [...FOLDERS.flatMap(filesIn), ...ofMembership, ...OWN].flatMap((path) =>
    marksIn(readFileSync(join(agent, path), "utf8")),
  );
}
