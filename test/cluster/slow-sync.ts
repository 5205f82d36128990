import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";

/**
 * To be loaded into an agent (`node --import`): its log's disk is slow while there is a file beside the data directory with `-slow` at the
 * end of its name. Nothing in the agent knows of it.
 */
const SYNC_MS = 250;

const marker = `${process.argv[process.argv.indexOf("--data") + 1]}-slow`;

/** See proc(5). */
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
