import { pathToFileURL } from "node:url";

/**
 * Returns the source of a test file that runs the tests of all these files.
 *
 * The files load inside a first test, which makes theirs wait. Otherwise tap could end between two files: once a file has called
 * `t.teardown()`, tap ends as soon as no test is waiting.
 */
export function mergedSource(paths: readonly string[]): string {
  const imports = paths.map((path) => `await import("${pathToFileURL(path)}");\n`).join("");
  return `import { t } from "${import.meta.resolve("tap")}";\nt.test("the files load", async () => {\n${imports}});\n`;
}
