import { connectToBroker } from "../../fleet/broker-stream.ts";
import { desiredBroker } from "../../fleet/document/desired-state.ts";
import type { FleetDocument } from "../../fleet/document/fleet-document.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { ParsedArguments } from "../command.ts";
import { knownFleet, writeFleet } from "./fleet-file.ts";
import { connectionOptionsOf } from "./with-broker.ts";

/**
 * Copies the broker's CA certificates from a published document into `fleet.json`, where later commands and enrolments need them.
 * Like a site, it first tests them with a connection. Resolves with a message for the operator, or "".
 */
export async function followAuthorities(document: FleetDocument, given: ParsedArguments): Promise<string> {
  const fleet = knownFleet();
  const { url, authorities = fleet.authorities } = desiredBroker({ fleet: document, site: null }) ?? {};
  if (document.site !== undefined || url !== fleet.broker || authorities === fleet.authorities) return "";
  try {
    (await connectToBroker({ broker: url, authorities, ...connectionOptionsOf(given) })).destroy();
  } catch (error) {
    return `\nThe new CA certificates do not work with the broker yet: ${messageOf(error)}.\nfleet.json keeps the old ones. Once the broker has its new certificate, publish again with --broker-ca FILE.`;
  }
  await writeFleet({ ...fleet, authorities });
  return "\nSaved the broker's new CA certificates in fleet.json.";
}
