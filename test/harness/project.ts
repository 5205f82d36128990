import { join } from "node:path";

/** Returns the path of a file in the checkout. */
export function projectPath(...path: readonly string[]): string {
  return join(import.meta.dirname, "../..", ...path);
}
