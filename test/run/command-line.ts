import { spawnSync } from "node:child_process";
import { projectPath } from "../harness/project.ts";

/** Prints the usage with the names in `table`, and exits with 2. */
export function exitWithUsage(usage: string, table: Readonly<Record<string, { about: string }>>): never {
  const rows = Object.entries(table).map(([name, { about }]) => `  ${name.padEnd(15)}${about}`);
  console.error([usage, "", ...rows].join("\n"));
  process.exit(2);
}

/** Runs a shell command in the project's root. If the command fails, this process exits with its code. */
export function runOrExit(command: string): void {
  const { status } = spawnSync(command, { shell: true, cwd: projectPath(), stdio: "inherit" });
  if (status !== 0) process.exit(status ?? 1);
}
