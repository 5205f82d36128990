import { readClusterKey } from "../../cli/agent-settings.ts";
import { type Output, printNote } from "../../cli/command.ts";
import { askToType, LOCKED_OUT } from "../../cli/confirm.ts";
import { hexKeyId } from "../../core/security/keys/cluster-keys.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { type FleetDocument, isSealedValue } from "../../protocol/documents/fleet-document.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { openReport } from "../../protocol/reports/report-format.ts";
import { FLEET_FILE, knownFleet, knownSite } from "../../server/fleet/fleet-file.ts";
import { type Connection, withBroker } from "../../server/fleet/with-broker.ts";
import { isRetiredKey, retireClusterKey, sitePaths } from "../fleet/directory/secrets.ts";
import { type RekeySiteRequest, replaceCredentials } from "../fleet/enrol.ts";
import { fetchClusterKey } from "./site.ts";
import { readTheft, type TheftRequest } from "./theft.ts";

/** The request has the site's connection to the broker, so the operator's has only its defaults. */
const OWN_CONNECTION: Connection = {};

export interface StolenRequest extends RekeySiteRequest {
  readonly theft: TheftRequest;
  /** True to have the user type the site's id before anything changes. */
  readonly asksFirst: boolean;
}

/** Disables a site's credentials, and makes new ones for its next card. It needs no answer from the site. */
export async function stolen(request: StolenRequest): Promise<Output> {
  const { site } = request;
  knownSite(knownFleet(), site);
  const { theft, staying } = await readTheft(request.theft, site);
  const since = new Date(theft.sinceMs).toISOString();
  const kept = staying.join(", ") || "no box";

  const published = await readBroker(site);
  const warning = published?.report && (await checkClusterKey(site, published.report.clusterKey));
  printNote(LOCKED_OUT);
  if (warning) printNote(`Warning: ${warning}`);
  if (request.asksFirst)
    await askToType(
      `Site ${site} will be offline until a box with a new card is plugged in. Besides that box, it will keep only ${kept}.`,
      "site id",
      site,
    );
  const { file, passwordFile, steps } = await replaceCredentials(request, theft);
  await retireClusterKey(site);
  const sealed = published && listSealed(published.documents, site);
  const lines = [
    `Site ${site} has a new key and a new password. It keeps selling, but is offline until it gets them. Next steps:`,
    ...steps,
    `- The collector now sets aside what has arrived from the site since ${since}. If it runs on another machine, copy ${FLEET_FILE} there.`,
    `- The site's next backups go to a new repository, with a new key. Those that have arrived since ${since} are never restored automatically.`,
    "- If the site backs up to S3, replace the access key in backup-to, which was on the card.",
    "- If the site has Wi-Fi, change its password, which was on the card.",
    `- Prepare a card with trivet card BOOT-PARTITION --site ${site}, and have its box plugged in. The site then keeps only that box and ${kept}. It changes its cluster key, and reconnects.`,
    theft.tokenRevision === null
      ? `- The site also revokes all admin tokens. Then run trivet --site ${site} token list. Revoke any token that you do not know.`
      : `- The site also revokes all admin tokens, and any others that were made since ${since}. Create the real ones again.`,
    "- Once it has reconnected, prepare its spare cards again.",
    "- If an app has secrets, run trivet fleet rekey sealing. It lists those that the thief can read.",
    ...(sealed === null
      ? [
          "- The thief can read every value that is sealed for this site. The broker is unreachable, so look for `sealed` in your documents.",
        ]
      : sealed.length > 0
        ? [
            "- The thief can read these sealed values. Change each secret, encrypt it with trivet fleet seal, and publish it:",
          ]
        : ["No published value is sealed for this site."]),
    ...(sealed ?? []).map((place) => `    ${place}`),
  ];
  return { result: { site, ...theft, file, passwordFile, sealed }, text: lines };
}

/**
 * The new box needs the site's cluster key, whose id the site has `reported`. The thief can forge that, and send a false key too. So the
 * key is fetched only if this desk knows by itself that its copy is stale, because of an earlier theft. Resolves with a warning, or null.
 */
async function checkClusterKey(site: string, reported: string | undefined): Promise<string | null> {
  const path = sitePaths(site).clusterKey;
  const { key } = readClusterKey(path);
  if (reported === hexKeyId(key)) return null;
  const stale = `The site's last report names another cluster key than ${path}. Unless the thief has forged that, the new box cannot join.`;
  if (!isRetiredKey(site, Buffer.from(key).toString("hex")))
    return `${stale} If someone has rotated the key on a box, stop now, and run trivet card first, which fetches it.`;
  return fetchClusterKey(OWN_CONNECTION, site).then(
    () => null,
    (error: unknown) => `${stale} The key cannot be fetched: ${messageOf(error)}`,
  );
}

/** Reads the site's documents and its last report. Resolves with null if the broker is unreachable. */
function readBroker(site: string) {
  return withBroker(OWN_CONNECTION, async (broker) => {
    const { fleet, sites } = broker.fleet;
    const report = await broker.retainedOn(fleetTopics({ fleet, site }).status);
    return {
      documents: await broker.documents(["", site]),
      report: report && openReport(report, parseTrustedKey(sites[site]?.key ?? "", FLEET_FILE)),
    };
  }).catch((error: unknown) => {
    if (!isTrivetError(error, "broker-unreachable")) throw error;
    return null;
  });
}

/** Returns the places of the sealed values in the documents, except in rules that are for other sites. */
function listSealed(documents: ReadonlyMap<string, FleetDocument>, site: string): readonly string[] {
  const find = (value: unknown, path: readonly string[]): readonly string[] => {
    if (isSealedValue(value)) return [path.join("/")];
    return typeof value === "object" && value !== null
      ? Object.entries(value).flatMap(([name, member]) => find(member, [...path, name]))
      : [];
  };
  return [...documents].flatMap(([owner, document]) => {
    const rules = document.rules?.map((rule) =>
      [rule.for["site"] ?? site].flat().includes(site) ? rule : null,
    );
    return find({ ...document, rules }, []).map(
      (path) => `${path} in the ${owner ? "site" : "fleet"}'s document`,
    );
  });
}
