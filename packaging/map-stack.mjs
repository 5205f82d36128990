// Copies standard input to standard output, and replaces each position in the bundle with its position in the source.
//
//   node packaging/map-stack.mjs [DIRECTORY] < trace.txt
//
// DIRECTORY holds the source maps of the release that wrote the trace, such as /usr/lib/trivet. The default is dist/.
import { existsSync, readFileSync } from "node:fs";
import { SourceMap } from "node:module";
import { join } from "node:path";
import { text } from "node:stream/consumers";

const [directory = join(import.meta.dirname, "../dist")] = process.argv.slice(2);

/**
 * @param {string} position
 * @param {string} script
 * @param {string} line
 * @param {string} column
 */
function toSource(position, script, line, column) {
  const path = join(directory, `${script}.map`);
  if (!existsSync(path)) return position;
  const origin = new SourceMap(JSON.parse(readFileSync(path, "utf8"))).findOrigin(
    Number(line),
    Number(column),
  );
  return "fileName" in origin ? `${origin.fileName.replace("../", "")}:${origin.lineNumber}` : position;
}

process.stdout.write((await text(process.stdin)).replace(/file:\S*\/([\w-]+\.mjs):(\d+):(\d+)/g, toSource));
