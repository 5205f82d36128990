import type { Context } from "../../platform/async/context.ts";
import type { FleetBroker } from "../fleet/fleet-broker.ts";
import type { DatabaseHealth } from "./database-health.ts";
import type { ServedSites } from "./served-sites.ts";
import type { Sink } from "./sink.ts";

/** The limits of one transaction: its sites, and the size of their messages or reports. */
export const SITES_AT_ONCE = 250;
export const BYTES_AT_ONCE = 1024 * 1024;

/** The collector passes this to each of its parts that writes to the database. */
export interface WriterContext extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly broker: FleetBroker;
  readonly sink: Sink;
  readonly sites: ServedSites;
  readonly health: DatabaseHealth;
}
