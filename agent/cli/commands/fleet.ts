import { orderAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import {
  type Command,
  EXIT_CODE,
  JSON_FLAG,
  type ParsedArguments,
  printAnswer,
  UsageError,
} from "../command.ts";
import { enrol, rekey } from "../fleet/enrol.ts";
import { exclusively } from "../fleet/fleet-file.ts";
import { get, plan, prepare, publish, seal } from "../fleet/publish.ts";
import { rollOut, undo } from "../fleet/roll-out.ts";
import { showOwn, showSites } from "../fleet/show-sites.ts";
import { type Io, read } from "../fleet/with-broker.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { printable } from "../text-table.ts";
import { makeKey } from "./artifact.ts";

export const fleetCommand: Command = {
  name: "fleet",
  summary: "configure many sites through a broker",
  operands:
    "keygen KEY|enrol SITE|rekey SITE|get [SITE]|plan FILE|publish FILE|seal SITE|prepare FILE|rollout FILE|undo [FILE]|status [SITE]|join FILE|show",
  operandsMax: 2,
  flags: [
    { name: "fleet", placeholder: "NAME", doc: "for the first enrol: what the fleet is called" },
    {
      name: "broker",
      placeholder: "MQTT-URL",
      doc: "for enrol: where the site connects, if not as the first one; otherwise: where this command does, with USER:PASSWORD@ before the host if need be (TRIVET_FLEET_BROKER)",
    },
    {
      name: "broker-ca",
      placeholder: "FILE",
      doc: "who signs the certificate of the broker (PEM), if neither a public authority nor one in fleet.json does",
    },
    {
      name: "key",
      placeholder: "FILE",
      doc: "the operator's private key: for publish, and for the first enrol",
    },
    {
      name: "new-key",
      placeholder: "FILE",
      doc: "for publish: the private key that takes the place of --key, until all sites have heard of it",
    },
    {
      name: "password-file",
      placeholder: "FILE",
      doc: "for enrol and rekey: what the site shows the broker, as the user SITE",
    },
    {
      name: "client-cert",
      placeholder: "FILE",
      doc: "for enrol: the certificate that the site shows the broker (PEM); otherwise: that this command shows",
    },
    { name: "client-key", placeholder: "FILE", doc: "the private key of --client-cert (PEM)" },
    {
      name: "proxy",
      placeholder: "URL",
      doc: "for enrol: the HTTP proxy that the site goes through; otherwise: that this command goes through",
    },
    { name: "pilots", placeholder: "SITES", doc: "for prepare: who gets it first, with commas between" },
    {
      name: "steps",
      placeholder: "PERCENTAGES",
      doc: "for prepare: then so many of all sites (default 10,50)",
    },
    { name: "soak", placeholder: "TIME", doc: "for rollout: how long each step takes at least (default 1h)" },
    { name: "stop-at", placeholder: "PERCENT", doc: "for rollout: more failures take it back (default 2)" },
    {
      name: "deadline",
      placeholder: "TIME",
      doc: "for rollout: a site that is silent or applying for this long has failed (default 15m)",
    },
    {
      name: "skip",
      placeholder: "SITES",
      doc: "for publish, prepare and rollout: do not go by what these sites report",
    },
    { name: "behind", doc: "for status: only sites with a problem, or without the newest documents" },
    { name: "replace", doc: "for publish: also where the file is not made from what the sites have now" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [
    { line: "trivet fleet keygen fleet.key", does: "makes the key that signs what sites take" },
    {
      line: "trivet fleet enrol 0421 --fleet shop --broker mqtts://mqtt.example:8883 --key fleet.key",
      does: "writes 0421.site for the site, and fleet.json",
    },
    { line: "trivet fleet join 0421.site", does: "on one box of the site" },
    {
      line: "trivet fleet rekey 0421",
      does: "after a theft: writes 0421.site with a new key and broker password",
    },
    { line: "trivet fleet plan fleet.yaml", does: "says which sites would get what, and sends nothing" },
    { line: "trivet fleet publish fleet.yaml --key fleet.key", does: "checks, signs and sends it" },
    {
      line: "trivet fleet prepare fleet.yaml --pilots 0007 --steps 10,50 --key fleet.key",
      does: "signs the steps of a rollout",
    },
    {
      line: "trivet fleet rollout fleet.yaml.rollout",
      does: "takes them, one after the other, as long as all goes well",
    },
    {
      line: "trivet fleet undo fleet.yaml.rollout",
      does: "takes a rollout back, while it runs or afterwards",
    },
    { line: "trivet fleet seal 0421 <pin.txt", does: "prints a value that only that site can read" },
    {
      line: "trivet fleet status",
      does: "one line a site, the worst first; exits with 3 if a site has a problem, with 4 if one takes no writes",
    },
    { line: "trivet fleet status 0421", does: "all problems of one site" },
  ],
  async run(given, io) {
    const [what, operand = ""] = given.operands;
    if (what === "status") return showSites(operand || undefined, given, io);
    if (what === "show" && operand === "") return showOwn(given, io);
    if (what === "undo") return undo(operand || null, given, io);
    if (what === "get") return get(operand, given, io);
    if (operand === "") throw new UsageError(`Say what to do: trivet fleet ${this.operands}`);
    switch (what) {
      case "keygen": {
        const keyId = await makeKey(operand);
        printAnswer(given, io, { keyId }, `${operand} signs for the fleet: keep it to yourself.`);
        return EXIT_CODE.done;
      }
      case "enrol":
        return exclusively(() => enrol(operand, given, io));
      case "rekey":
        return exclusively(() => rekey(operand, given, io));
      case "plan":
        return plan(operand, given, io);
      case "publish":
        return exclusively(() => publish(operand, given, io));
      case "seal":
        return seal(operand, given, io);
      case "prepare":
        return exclusively(() => prepare(operand, given, io));
      case "rollout":
        return rollOut(operand, given, io);
      case "join":
        return join(operand, given, io);
      default:
        throw new UsageError(`trivet fleet does not know ${JSON.stringify(what)}: ${this.operands}`);
    }
  },
};

async function join(path: string, given: ParsedArguments, io: Io): Promise<number> {
  const answer = await orderAgent(apisForAdmin(given, io.env), "/fleet/join", undefined, read(path));
  const { fault } = answer;
  const text =
    fault === null
      ? "This site belongs to the fleet, and its broker has accepted it."
      : `This site has stored ${path}, but has no link to its broker: ${printable(String(fault))}\nIt keeps trying: see trivet fleet show.`;
  printAnswer(given, io, answer, text);
  return fault === null ? EXIT_CODE.done : EXIT_CODE.degraded;
}
