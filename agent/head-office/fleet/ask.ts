import { generateKeyPairSync } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import { type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { publicKeyOf } from "../../platform/identity-key.ts";
import { printable } from "../../platform/text-table.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { DOCUMENT_BYTES_MAX } from "../../services/fleet/document/fleet-document.ts";
import {
  decryptMessage,
  encryptMessage,
  type InspectionResult,
} from "../../services/fleet/private-message.ts";
import { parseTrustedKey } from "../../services/fleet/signature.ts";
import { fleetTopics } from "../../services/fleet/site/uplink.ts";
import { FLEET_FILE, knownSite } from "./fleet-file.ts";
import { FLEET_KEY } from "./secrets.ts";
import { publicPem, withBroker } from "./with-broker.ts";

/** How long to wait for the site's response. This must be long enough for `doctor`, the slowest command. */
const RESPONSE_MS = 60_000;

/** Runs a read-only command at a site, and prints its output. Rejects with `command-failed` if the command fails there. */
export async function ask(args: ParsedArguments): Promise<void> {
  const [name = "", ...words] = args.operands;
  const key = FLEET_KEY.read(args);
  return withBroker(args, async (broker, fleet) => {
    const place = { fleet: fleet.fleet, site: knownSite(fleet, name) };
    if (!fleet.operators.includes(publicPem(key)))
      throw new UsageError(
        `${args.text("key") ?? FLEET_KEY.defaultPath} is not a key of the fleet in ${FLEET_FILE}`,
      );
    const siteKey = publicKeyOf(parseTrustedKey(fleet.sites[name]?.key ?? "", FLEET_FILE));
    const once = generateKeyPairSync("ed25519");
    const content = {
      node: args.text("node") ?? null,
      words,
      replyTo: publicKeyOf(once.publicKey).toString("hex"),
    };
    const request = await encryptMessage({ ...place, kind: "request" }, content, { from: key, to: siteKey });
    if (request === null || request.length > DOCUMENT_BYTES_MAX)
      throw new UsageError("The request is too long");

    const topics = fleetTopics(place);
    let isOnline = false;
    let settle: (result: InspectionResult) => void = () => undefined;
    const responded = new Promise<InspectionResult>((resolve) => {
      settle = resolve;
    });
    await broker.follow([topics.online, topics.response], (topic, payload) => {
      if (topic === topics.online) isOnline = payload.toString() === "online";
      // Ignore a response that cannot be decrypted, because it may be meant for another operator.
      const result = decryptMessage({ ...place, kind: "response" }, payload, {
        from: [siteKey],
        to: once.privateKey,
      });
      if (result !== null) settle(result);
    });
    if (!isOnline)
      throw new TrivetError(
        "command-failed",
        `Site ${name} is offline. For its last report, run trivet fleet status ${name}`,
      );
    broker.post(topics.request, request);
    const result = await Promise.race([
      responded,
      broker.closed.then(() => {
        throw new TrivetError("broker-unreachable", "The broker closed the connection. Ask again.");
      }),
      delay(RESPONSE_MS, undefined, { ref: false }),
    ]);
    if (result === undefined) {
      const advice =
        "Check that the site trusts this key, and that the broker allows the topics `request` and `response`.";
      throw new TrivetError("command-failed", `Site ${name} has not responded. ${advice}`);
    }
    const text = result.text.split("\n").map(printable).join("\n");
    if (!result.isOk) throw new TrivetError("command-failed", `${printable(result.node)}: ${text}`);
    printResult(args, { site: name, node: result.node, text: result.text }, text);
  });
}
