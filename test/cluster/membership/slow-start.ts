import { existsSync } from "node:fs";
import fs from "node:fs/promises";
import { syncBuiltinESMExports } from "node:module";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";

/**
 * Load this into an agent with `node --import`. The agent cannot open its log while a file named after the data directory plus `-slow`
 * exists. It announces its presence meanwhile, like a box whose SD card is slow.
 */
const data = process.argv[process.argv.indexOf("--data") + 1] ?? "";

const { open } = fs;
fs.open = async (path, ...rest) => {
  while (String(path).startsWith(join(data, "raft/")) && existsSync(`${data}-slow`)) await delay(100);
  return open(path, ...rest);
};
syncBuiltinESMExports();
