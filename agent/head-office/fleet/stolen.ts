import { readClusterKey } from "../../cli/agent-settings.ts";
import { type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { LOCKED_OUT } from "../../cli/confirm.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { hexKeyId } from "../../core/security/keys/cluster-keys.ts";
import { printable } from "../../platform/text-table.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import {
  type FleetDocument,
  isSealedValue,
  openSealedValues,
} from "../../services/fleet/document/fleet-document.ts";
import { type Enrolment, parseEnrolment } from "../../services/fleet/site/enrolment.ts";
import { fleetTopics } from "../../services/fleet/site/uplink.ts";
import { replaceCredentials } from "./enrol.ts";
import { openReport, unlessInvalid } from "./fleet-broker.ts";
import { knownFleet, knownSite } from "./fleet-file.ts";
import { sitePaths } from "./secrets.ts";
import { withBroker } from "./with-broker.ts";

/** Disables a site's credentials, and makes new ones for its next card. It asks the site nothing, because the thief could answer. */
export async function stolen(args: ParsedArguments): Promise<void> {
  const [site = "", ...boxes] = args.operands;
  const invalid = boxes.find((name) => plainName.parse(name) === undefined);
  if (invalid !== undefined)
    throw new UsageError(`${JSON.stringify(invalid)} is not the name of a box: ${plainName.allowed}`);
  const old = parseEnrolment(readTextFile(sitePaths(knownSite(knownFleet(), site)).credentials));
  const { file, passwordFile, steps } = await replaceCredentials(args, site, boxes);
  const published = await readBroker(args, old);
  const sealed = published && listSealed(published.documents, old);
  const keyPath = sitePaths(site).clusterKey;
  const isKeyStale =
    published?.report && published.report.clusterKey !== hexKeyId(readClusterKey(keyPath).key);
  const lines = [
    `Site ${site} has a new key and a new password. It keeps selling, but is offline until it gets them. Next steps:`,
    ...steps,
    `- Prepare a card with trivet card BOOT-PARTITION --site ${site}, and have its box plugged in. The site then removes ${boxes.join(" and ")}, changes its cluster key, and reconnects.`,
    ...(isKeyStale
      ? [
          `- The site's last report names another cluster key than ${keyPath}. Unless the thief has forged it, the new box cannot join until that file has the output of trivet key show on a box of the site.`,
        ]
      : []),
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
    "",
    LOCKED_OUT,
  ];
  printResult(args, { site, stolen: boxes, file, passwordFile, sealed }, lines.join("\n"));
}

/** Reads the site's documents and its last report. Resolves with null if the broker is unreachable. */
function readBroker(args: ParsedArguments, old: Enrolment) {
  // The flags describe the site's connection to the broker, not the operator's.
  const noFlags = { ...args, has: () => false, text: () => undefined };
  return withBroker(noFlags, async (broker) => {
    const report = await broker.retainedOn(fleetTopics(old).status);
    return {
      documents: await broker.documents(["", old.site]),
      report: report && openReport(report, old.identity),
    };
  }).catch((error: unknown) => {
    if (!isTrivetError(error, "broker-unreachable")) throw error;
    return null;
  });
}

/** Returns the places in the documents whose values the `old` key decrypts. */
function listSealed(documents: ReadonlyMap<string, FleetDocument>, old: Enrolment): readonly string[] {
  const find = (value: unknown, path: readonly string[]): readonly string[] => {
    if (isSealedValue(value))
      return unlessInvalid(() => openSealedValues(value, old)) === null ? [] : [path.join("/")];
    return typeof value === "object" && value !== null
      ? Object.entries(value).flatMap(([name, member]) => find(member, [...path, name]))
      : [];
  };
  return [...documents].flatMap(([site, document]) =>
    find(document, []).map((path) => `${path} in the ${site ? "site" : "fleet"}'s document`),
  );
}
