import { type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { LOCKED_OUT } from "../../cli/confirm.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { printable } from "../../platform/text-table.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { isSealedValue, openSealedValues } from "../../services/fleet/document/fleet-document.ts";
import { type Enrolment, parseEnrolment } from "../../services/fleet/site/enrolment.ts";
import { replaceCredentials } from "./enrol.ts";
import { unlessInvalid } from "./fleet-broker.ts";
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
  const sealed = await listSealed(args, old);
  const lines = [
    `Site ${site} has a new key and a new password. It keeps selling, but is offline until it gets them. Next steps:`,
    ...steps,
    `- Prepare a card with trivet card BOOT-PARTITION --site ${site}, and have its box plugged in. The site then removes ${boxes.join(" and ")}, changes its cluster key, and reconnects.`,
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

/** Resolves with the places in the published documents whose values the `old` key decrypts, or with null if the broker is unreachable. */
async function listSealed(args: ParsedArguments, old: Enrolment): Promise<readonly string[] | null> {
  // The flags describe the site's connection to the broker, not the operator's.
  const noFlags = { ...args, has: () => false, text: () => undefined };
  const documents = await withBroker(noFlags, (broker) => broker.documents(["", old.site])).catch(
    (error: unknown) => {
      if (!isTrivetError(error, "broker-unreachable")) throw error;
      return null;
    },
  );
  const find = (value: unknown, path: readonly string[]): readonly string[] => {
    if (isSealedValue(value))
      return unlessInvalid(() => openSealedValues(value, old)) === null ? [] : [path.join("/")];
    return typeof value === "object" && value !== null
      ? Object.entries(value).flatMap(([name, member]) => find(member, [...path, name]))
      : [];
  };
  return (
    documents &&
    [...documents].flatMap(([site, document]) =>
      find(document, []).map((path) => `${path} in the ${site ? "site" : "fleet"}'s document`),
    )
  );
}
