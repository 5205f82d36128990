import { rmSync } from "node:fs";

/** Ctrl-C, `kill`, and a terminal that is gone. */
const ENDS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;

/** Where a signal ends the process, `path` goes with it, whatever it is. Returns what takes that back. */
export function removeAtEnd(path: string): () => void {
  const onEnd = (signal: NodeJS.Signals): void => {
    rmSync(path, { recursive: true, force: true });
    // Nobody listens any more, so that it ends the process as it would have.
    process.kill(process.pid, signal);
  };
  for (const signal of ENDS) process.once(signal, onEnd);
  return () => {
    for (const signal of ENDS) process.off(signal, onEnd);
  };
}
