import { appendFile } from "node:fs/promises";
import { hostname, userInfo } from "node:os";

/** The desk's audit trail: one JSON line for each change to who has access. It has no secrets, so it belongs in git with `fleet.json`. */
export const DESK_LOG = "audit.jsonl";

/** Call this before the change, so that an interrupted command leaves a record too. */
export function recordAtDesk(event: string, fields: object): Promise<void> {
  const user = process.env["SUDO_USER"] ?? process.env["USER"] ?? userInfo().username;
  const line = JSON.stringify({ at: new Date().toISOString(), user, host: hostname(), event, ...fields });
  return appendFile(DESK_LOG, `${line}\n`, { flush: true });
}
