import { rmSync } from "node:fs";

/** The signals for Ctrl-C, `kill` and a closed terminal. */
const ENDS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;

/** Deletes `path` recursively if a signal terminates the process. Returns a function that cancels this. */
export function removeAtEnd(path: string): () => void {
  const onEnd = (signal: NodeJS.Signals): void => {
    rmSync(path, { recursive: true, force: true });
    // Raise the signal again. The handler has been removed, so it now terminates the process.
    process.kill(process.pid, signal);
  };
  for (const signal of ENDS) process.once(signal, onEnd);
  return () => {
    for (const signal of ENDS) process.off(signal, onEnd);
  };
}
