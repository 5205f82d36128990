import { existsSync } from "node:fs";
import * as v from "valibot";
import {
  type Command,
  EXIT_CODE,
  type FlagSpec,
  isRemote,
  type ParsedArguments,
  parseArguments,
  parseChoice,
  parseCommaList,
  printData,
  printNote,
  type Table,
  UsageError,
} from "../../cli/command.ts";
import { formatResult, SQL_MODES } from "../../cli/sql-mode.ts";
import { object, parse } from "../../core/config/schema.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { knownFleet, knownSites } from "../../server/fleet/fleet-file.ts";
import { sitePaths } from "../fleet/directory/secrets.ts";
import { Site } from "../remote/site.ts";
import { type TunnelClient, withTunnels } from "../remote/tunnel-client.ts";
import { LOGIN_FLAGS, parseConnection } from "./connection-flags.ts";

const SITES_AT_ONCE = 16;
const CELL = v.union([
  v.string(),
  v.number(),
  v.bigint(),
  v.boolean(),
  v.tuple([v.number()]),
  v.instance(Uint8Array),
]);
const TABLE = object({ columns: v.array(v.string()), values: v.array(v.array(v.nullable(CELL))) });

export const NODE_FLAG: FlagSpec = {
  name: "node",
  placeholder: "BOX",
  doc: "the box to connect to (default: the one that holds the uplink)",
};
export const REMOTE_FLAGS: readonly FlagSpec[] = [
  { name: "site", placeholder: "SITES", doc: "a site, a comma-separated list of sites, or LABEL=VALUE" },
  NODE_FLAG,
  ...LOGIN_FLAGS,
];

/** Runs a command at the sites that `--site` names. `leading` and `rest` are the words before and after the command's name, `path`. */
export async function runAtSites(
  command: Command,
  leading: readonly string[],
  rest: readonly string[],
  path: string,
) {
  if (!isRemote(command))
    throw new UsageError(`${path} does not use a site's API, so --site cannot come before it`);
  const { isPassThrough, flags = [] } = command;
  const remote = isPassThrough
    ? parseArguments({ flags: REMOTE_FLAGS }, leading, "trivet --site")
    : parseArguments({ ...command, flags: [...flags, ...REMOTE_FLAGS] }, [...leading, ...rest], path);
  const args = isPassThrough ? parseArguments(command, rest, path) : remote;
  if (args.has("help")) throw new UsageError("--help needs no --site");
  if (args.has("api")) throw new UsageError("Pass either --site or --api");
  if (args.has("api-token-file"))
    throw new UsageError("--api-token-file does not go with --site, where your grant decides the role");
  const [, label, value = ""] = /^([^=,]+)=(.*)$/.exec(remote.text("site") ?? "") ?? [];
  const listed =
    label === undefined ? [...new Set(knownSites(knownFleet(), parseCommaList(remote, "site")))] : null;
  if (listed?.length === 0) throw new UsageError("--site needs a site");
  const [only] = listed?.length === 1 ? listed : [];
  const { tabulate, runAtAll, runWithoutSite } = command;
  if (only === undefined && (tabulate ?? runAtAll) === undefined)
    throw new UsageError(`${path} works on one site at a time`);

  return withTunnels(parseConnection(remote), async (client) => {
    const names = listed ?? (await findLabelled(client, label ?? "", value));
    await client.follow(names);
    const siteOf = (name: string) => new Site(client, name, remote.text("node") ?? null);
    if (only !== undefined) {
      const site = isPassThrough ? siteOf(only) : await siteOf(only).prepare("api");
      return command.run({ ...args, site }).catch(blameSite);
    }
    if (runAtAll !== undefined) return runAtAll(args, names.map(siteOf));
    return printTables(args, names, async (name) => {
      const site = await siteOf(name).prepare("api");
      return tabulate?.({ ...args, site })
        .then((table) => parse(TABLE, table, (faults) => new TypeError(faults)))
        .catch(blameSite)
        .finally(() => site.agent.destroy());
    });
  }).catch((error: unknown) => {
    const isUnreachable = isTrivetError(error, "tunnel-failed") || isTrivetError(error, "broker-unreachable");
    if (!isUnreachable || !runWithoutSite || !only || !existsSync(sitePaths(only).credentials)) throw error;
    printNote(messageOf(error));
    return runWithoutSite(args, only);
  });
}

/** A command trusts the shape of its own agent's responses. A site's may have any shape, and must fail only that site. */
function blameSite(cause: unknown): never {
  if (!(cause instanceof TypeError || cause instanceof RangeError)) throw cause;
  const advice = "It may run another release of Trivet, or one of its boxes may be compromised.";
  throw new TrivetError(
    "malformed-message",
    `The site's response is malformed (${cause.message}). ${advice}`,
    { cause },
  );
}

/** Resolves with those of the grant's sites whose document has this label. Throws a `UsageError` if there are none. */
async function findLabelled(
  { broker, person }: TunnelClient,
  label: string,
  value: string,
): Promise<readonly string[]> {
  const documents = await broker.documents(
    broker.sites.filter((site) => person.grant.sites?.includes(site) !== false),
  );
  const found = [...documents].flatMap(([site, { labels }]) => (labels?.[label] === value ? site : []));
  if (found.length === 0) throw new UsageError(`None of your sites has the label ${label}=${value}`);
  return found;
}

/** Prints the rows of all sites as one table. A site that fails gets a line on stderr, and makes the exit code 1. */
async function printTables(
  args: ParsedArguments,
  sites: readonly string[],
  read: (site: string) => Promise<Table | undefined>,
): Promise<number> {
  const mode = args.has("json") ? "json" : (parseChoice(args, "mode", SQL_MODES) ?? "table");
  const turns = new Semaphore(SITES_AT_ONCE);
  const results = await Promise.allSettled(sites.map((site) => turns.run(() => read(site))));
  const misuse = results.find(
    (result) => result.status === "rejected" && result.reason instanceof UsageError,
  );
  if (misuse?.status === "rejected") throw misuse.reason;
  const first = findUsual(results.flatMap((result) => (result.status === "fulfilled" && result.value) || []));
  let exitCode: number = EXIT_CODE.done;
  const values = results.flatMap((result, nth) => {
    const table = result.status === "fulfilled" ? result.value : undefined;
    if (table && table.columns.join() === first?.columns.join())
      return table.values.map((row) => [sites[nth], ...row]);
    const reason =
      result.status === "rejected"
        ? messageOf(result.reason)
        : `It has other columns: ${table?.columns.join(", ")}.`;
    printNote([`trivet: ${sites[nth]}: ${reason}`]);
    exitCode = EXIT_CODE.failed;
    return [];
  });
  if (first !== undefined) printData(formatResult({ columns: ["SITE", ...first.columns], values }, mode));
  return exitCode;
}

/** Returns the first table with the most common columns, so that one site cannot push out all others. */
function findUsual(tables: readonly Table[]): Table | undefined {
  const counts = new Map<string, number>();
  for (const { columns } of tables) counts.set(columns.join(), (counts.get(columns.join()) ?? 0) + 1);
  const most = Math.max(...counts.values());
  return tables.find(({ columns }) => counts.get(columns.join()) === most);
}
