import { readdirSync, readFileSync } from "node:fs";
import { basename, join } from "node:path";
import { marksIn } from "./rewrite-source.ts";

/** The agent code that the simulator runs unmodified: these whole folders, and the listed files of `membership`. */
const FOLDERS = ["core/raft", "core/log", "core/replica"];
const FILES = [
  "cluster-planner.js",
  "expendable.js",
  "join.js",
  "membership-check.js",
  "membership-controller.js",
  "open-storage.js",
];
/** The simulator's own files that have marks. */
const OWN = ["model/model-store.js", "model/kv-clients.js", "checks/lease-watch.js"].map((name) =>
  join("..", "test", "sim", name),
);

/** The names of all marks in those files. `root` holds the compiled agent. */
export function listMarks(root: string): readonly string[] {
  const agent = join(root, "agent");
  const filesIn = (folder: string): readonly string[] =>
    readdirSync(join(agent, folder), { recursive: true, encoding: "utf8" })
      .filter((name) => name.endsWith(".js"))
      .sort()
      .map((name) => join(folder, name));
  const ofMembership = filesIn("core/membership").filter((path) => FILES.includes(basename(path)));
  return [...FOLDERS.flatMap(filesIn), ...ofMembership, ...OWN].flatMap((path) =>
    marksIn(readFileSync(join(agent, path), "utf8")),
  );
}
