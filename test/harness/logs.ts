import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { projectPath } from "./project.ts";

/** Returns a path for a log that should outlive the test. The runner keeps these logs if the test file fails. */
export function logPath(name: string): string {
  const directory = process.env["TEST_LOGS"] ?? projectPath(".test-output/logs");
  mkdirSync(directory, { recursive: true });
  return join(directory, name);
}
