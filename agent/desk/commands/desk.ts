import { appCommand } from "./app.ts";
import { withDeskCommands } from "./backup.ts";
import { cardCommand } from "./card.ts";
import { createDeviceToken } from "./device-token.ts";
import { fleetCommand } from "./fleet.ts";
import { grantCommand } from "./grant.ts";
import { rolloutCommand } from "./rollout.ts";
import { runAtSites } from "./run-at-sites.ts";
import { siteCommand } from "./site.ts";
import { tableCommand } from "./table.ts";
import { updateCommand } from "./update.ts";

/** What head office adds to `trivet`. It is one module, so that it is one chunk of the bundle, which a box's own commands do not load. */
export const DESK = {
  app: appCommand,
  table: tableCommand,
  fleet: fleetCommand,
  site: siteCommand,
  card: cardCommand,
  rollout: rolloutCommand,
  update: updateCommand,
  grant: grantCommand,
  withDeskCommands,
  createDeviceToken,
  runAtSites,
};
