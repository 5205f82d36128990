import { readClusterKey } from "../../cli/agent-settings.ts";
import { printNote } from "../../cli/command.ts";
import { hexKeyId } from "../../core/security/keys/cluster-keys.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { PolledSite } from "../../server/fleet/fleet-broker.ts";
import { knownFleet } from "../../server/fleet/fleet-file.ts";
import { type Connection, withBroker } from "../../server/fleet/with-broker.ts";
import { sitePaths } from "../fleet/directory/secrets.ts";
import { fetchClusterKey } from "../remote/site.ts";

/** Asks the site for a report. Prints a warning, and resolves with null, if the broker is unreachable. */
export async function pollSite(connection: Connection, site: string): Promise<PolledSite | null> {
  try {
    return (await withBroker(connection, (broker) => broker.reports({ only: site }))).get(site) ?? null;
  } catch (error) {
    if (!isTrivetError(error, "broker-unreachable")) throw error;
    printNote(`Warning: ${error.message} ${unchecked(site)}`);
    return null;
  }
}

/**
 * Compares the site's cluster key in `secrets/` with the site's report, and fetches the new key if the site has changed it. Rejects with
 * `command-failed` if the key is stale and cannot be fetched. Prints a warning if it cannot tell.
 */
export async function refreshClusterKey(
  connection: Connection,
  site: string,
  polled: PolledSite | null,
): Promise<void> {
  const path = sitePaths(site).clusterKey;
  const { report, hasAnswered } = polled ?? {};
  // A site that has never connected with its present credentials has no report.
  if (!report)
    return polled && knownFleet().sites[site]?.replaced
      ? printNote(
          `This card brings site ${site} its new credentials. The site is offline, so the cluster key cannot be checked. Prepare spare cards only after the site has reconnected.`,
        )
      : undefined;
  if (report.clusterKey === hexKeyId(readClusterKey(path).key))
    return hasAnswered
      ? undefined
      : printNote(
          `Warning: The site is not responding, and its last report had this key. ${unchecked(site)}`,
        );
  try {
    await fetchClusterKey(connection, site);
  } catch (cause) {
    const advice = `Try again when the site is online, or save the output of trivet key show on one of its boxes as ${path}.`;
    const message = `Site ${site} has changed its cluster key, and the new one cannot be fetched: ${messageOf(cause)}\nThe card is unchanged. ${advice}`;
    throw new TrivetError("command-failed", message, { cause });
  }
  printNote(
    `Site ${site} has changed its cluster key. Saved the new one in ${path}. Earlier spare cards no longer work.`,
  );
}

function unchecked(site: string): string {
  return `If site ${site} has changed its cluster key, this box will not join.`;
}
