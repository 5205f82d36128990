import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

/**
 * This module is only kept alive, never used. While it exists, V8 shares its compiled code with every thread that loads the same
 * bytes, so stores do not recompile SQLite. It is exported so that it is not garbage-collected.
 */
export const sqliteModule: WebAssembly.Module = Reflect.construct(WebAssembly.Module, [
  readFileSync(fileURLToPath(import.meta.resolve("node-sqlite3-wasm")).replace(/\.js$/, ".wasm")),
]);
