import { readClusterKey } from "../../cli/agent-settings.ts";
import { type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { askToType, canAsk, LOCKED_OUT } from "../../cli/confirm.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { hexKeyId } from "../../core/security/keys/cluster-keys.ts";
import { printable } from "../../platform/text-table.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { type FleetDocument, isSealedValue } from "../../services/fleet/document/fleet-document.ts";
import { parseTrustedKey } from "../../services/fleet/signature.ts";
import { fleetTopics } from "../../services/fleet/site/uplink.ts";
import { replaceCredentials } from "./enrol.ts";
import { openReport } from "./fleet-broker.ts";
import { FLEET_FILE, knownFleet, knownSite } from "./fleet-file.ts";
import { sitePaths } from "./secrets.ts";
import { withBroker } from "./with-broker.ts";

/** Disables a site's credentials, and makes new ones for its next card. It asks the site nothing, because the thief could answer. */
export async function stolen(args: ParsedArguments): Promise<void> {
  const [site = "", ...boxes] = args.operands;
  const invalid = boxes.find((name) => plainName.parse(name) === undefined);
  if (invalid !== undefined)
    throw new UsageError(`${JSON.stringify(invalid)} is not the name of a box: ${plainName.allowed}`);
  const keyPath = sitePaths(knownSite(knownFleet(), site)).clusterKey;
  const published = await readBroker(args, site);
  process.stderr.write(`${LOCKED_OUT}\n`);
  if (published?.report && published.report.clusterKey !== hexKeyId(readClusterKey(keyPath).key))
    process.stderr.write(
      `Warning: The site's last report names another cluster key than ${keyPath}. Unless the thief has forged that, the new box cannot join. To fetch the key, run trivet card for this site before this command. The thief could answer that, so the earlier key is kept in ${keyPath}.old.\n`,
    );
  if (canAsk(args))
    await askToType(
      `Site ${site} will be offline until a box with a new card is plugged in.`,
      "site id",
      site,
    );
  const { file, passwordFile, steps } = await replaceCredentials(args, site, boxes);
  const sealed = published && listSealed(published.documents, site);
  const lines = [
    `Site ${site} has a new key and a new password. It keeps selling, but is offline until it gets them. Next steps:`,
    ...steps,
    `- Prepare a card with trivet card BOOT-PARTITION --site ${site}, and have its box plugged in. The site then removes ${boxes.join(" and ")}, changes its cluster key, and reconnects.`,
    "- Once it has reconnected, prepare its spare cards again. That also fetches the new cluster key, which you need after another theft.",
    ...(sealed === null
      ? [
          "- The thief can read every value that is sealed for this site. The broker is unreachable, so look for `sealed` in your documents.",
        ]
      : sealed.length > 0
        ? [
            "- The thief can read these sealed values. Change each secret, encrypt it with trivet fleet seal, and publish it:",
          ]
        : ["No published value is sealed for this site."]),
    ...(sealed ?? []).map((place) => `    ${printable(place)}`),
  ];
  printResult(args, { site, stolen: boxes, file, passwordFile, sealed }, lines.join("\n"));
}

/** Reads the site's documents and its last report. Resolves with null if the broker is unreachable. */
function readBroker(args: ParsedArguments, site: string) {
  // The flags describe the site's connection to the broker, not the operator's.
  const noFlags = { ...args, has: () => false, text: () => undefined };
  return withBroker(noFlags, async (broker) => {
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
