import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";

/**
 * Load this into an agent with `node --import`. It slows down the log's disk while a file named after the data directory plus
 * `-slow` exists. The agent needs no support for it.
 */
const SYNC_MS = 250;

const marker = `${process.argv[process.argv.indexOf("--data") + 1]}-slow`;

/** True if `fd` was opened for synchronous writes. See proc(5). */
function syncsItself(fd: number): boolean {
  const [, flags = ""] = /^flags:\s+(\d+)/m.exec(fs.readFileSync(`/proc/self/fdinfo/${fd}`, "latin1")) ?? [];
  return (Number.parseInt(flags, 8) & fs.constants.O_DSYNC) !== 0;
}

for (const name of ["fdatasync", "write"] as const) {
  const apply = (original: object, _: unknown, args: [fd: number]): void => {
    const call = (): void => Reflect.apply(original as () => void, fs, args);
    if (fs.existsSync(marker) && (name === "fdatasync" || syncsItself(args[0]))) setTimeout(call, SYNC_MS);
    else call();
  };
  Object.assign(fs, { [name]: new Proxy(fs[name], { apply }) });
}
syncBuiltinESMExports();
