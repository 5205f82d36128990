import { TIME_ZONE, type TimeZone, UTC } from "../data/time-zone.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";

/** Reads the copy of the cluster's time zone in `app.db`. */
export function readTimeZone(app: SqliteConnection): TimeZone {
  const body = app.readValue("SELECT value FROM _trivet_meta WHERE key = 'time_zone'");
  return body instanceof Uint8Array ? TIME_ZONE.decode(body) : UTC;
}
