import {
  type CommandGroup,
  type FlagSpec,
  type ParsedArguments,
  refuseFlags,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { CSV_FLAGS, parseCsvFormat } from "../../cli/tables/csv-flags.ts";
import { parse } from "../../core/config/schema.ts";
import type { List } from "../../protocol/apps/release.ts";
import { CONDITIONS } from "../../protocol/documents/fleet-document.ts";
import { bump, rollBack } from "../apps/deploy.ts";
import { history } from "../apps/history.ts";
import { list } from "../apps/show.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";
import { changeTableKey, forOwner, type TableKeyRequest } from "../tables/owners.ts";
import {
  type PublishTablesRequest,
  publishTables,
  type RemoveTableRequest,
  removeTable,
} from "../tables/publish.ts";
import {
  CHANGE_FLAGS,
  COMMON_FLAGS,
  KEY_FLAGS,
  parseAccess,
  parseApp,
  parseChange,
  parseKey,
  parseRollBack,
  parseShip,
  parseStatus,
  runStatus,
  WATCH_FLAG,
} from "./app.ts";
import { BROKER_FLAGS, REGISTRY_LOGIN_FLAG } from "./connection-flags.ts";
import { exclusiveHandler, handler } from "./handler.ts";
import { DEADLINE, parseShares, RUN_FLAGS, SKIP } from "./rollout.ts";

const TAKE_OVER_FLAG: FlagSpec = {
  name: "take-over",
  doc: "replace the sites' own tables with these names; a site keeps its rows in TABLE_before_takeover",
};

const FOR_FLAG: FlagSpec = {
  name: "for",
  placeholder: "LABEL=VALUE",
  isList: true,
  doc: "the list is only for the sites with this label, or with site=ID; commas separate alternatives; repeatable",
};

export const tableCommand: TopLevel<CommandGroup> = {
  name: "table",
  subcommands: [
    {
      name: "publish",
      summary: "make a release of CSV files or of PostgreSQL queries, and roll it out",
      operands: "TABLE SOURCE...",
      flags: [
        {
          name: "from",
          placeholder: "URL",
          doc: "a PostgreSQL database; each source is then a query instead of a CSV file",
        },
        {
          name: "schema",
          placeholder: "FILE",
          doc: "CREATE TABLE statements with the columns' types and the primary key (default: as before, or inferred, with the first column as the key)",
        },
        ...CSV_FLAGS,
        FOR_FLAG,
        {
          name: "force",
          doc: "accept the loss of most rows or of a column",
        },
        TAKE_OVER_FLAG,
        { name: "dry-run", doc: "only show what would change, and how many bytes a site would fetch" },
        {
          name: "pilots",
          placeholder: "SITES",
          doc: "the sites that get the release first (comma-separated)",
        },
        {
          name: "steps",
          placeholder: "PERCENTAGES",
          doc: "the percentage of sites to update by each step (default: all at once)",
        },
        ...RUN_FLAGS,
        SKIP,
        ...COMMON_FLAGS,
      ],
      examples: {
        "trivet table publish product products.csv": "sends each site the rows that have changed",
        "trivet table publish product products.csv price prices.csv": "both tables switch at the same moment",
        "trivet table publish price north.csv --for region=north":
          "gives the sites with this label a list of their own",
      },
      run: handler(parsePublish, publishTables),
    },
    {
      name: "status",
      summary: "show which site has which release of a table",
      operands: "TABLE [SITE]",
      flags: [WATCH_FLAG, ...COMMON_FLAGS],
      examples: { "trivet table status product": "also says why a site could not switch" },
      run: async (args) => runStatus(args, await forOwner(parseStatus(args))),
    },
    {
      name: "list",
      summary: "list the published tables and their teams' keys",
      flags: COMMON_FLAGS,
      examples: { "trivet table list": "tables that switch together share a line" },
      run: handler(parseAccess, (access) => list(access, "tables")),
    },
    {
      name: "history",
      summary: "list a table's releases",
      operands: "TABLE",
      flags: COMMON_FLAGS,
      examples: { "trivet table history product": "shows the numbers that trivet table rollback takes" },
      run: handler(parseApp, async (request) => history(await forOwner(request))),
    },
    {
      name: "rollback",
      summary: "return to an earlier release of a table, and of those that switch with it",
      operands: "TABLE [RELEASE]",
      flags: CHANGE_FLAGS,
      examples: { "trivet table rollback product": "returns all sites to the release before this one" },
      run: handler(parseRollBack, async (request) => rollBack(await forOwner(request))),
    },
    {
      name: "retry",
      summary: "try a release again at the sites where it has failed",
      operands: "TABLE",
      flags: CHANGE_FLAGS,
      examples: { "trivet table retry product": "run it when you have removed the cause at a site" },
      run: handler(parseChange, async (request) => bump(await forOwner(request), "attempt")),
    },
    {
      name: "remove",
      summary: "delete a table at the sites, or one of its lists",
      operands: "TABLE",
      flags: [
        { ...FOR_FLAG, doc: "remove only the list with these conditions; repeatable" },
        DEADLINE,
        SKIP,
        ...COMMON_FLAGS,
      ],
      examples: {
        "trivet table remove product": "where a foreign key refers to it, only marks its rows as removed",
        "trivet table remove price --for region=north": "returns these sites to the default list",
      },
      run: handler(parseRemove, removeTable),
    },
    {
      name: "key",
      summary: "make or revoke a key with which a team publishes these tables, and nothing else",
      operands: "TABLE...",
      flags: [...KEY_FLAGS, TAKE_OVER_FLAG, artifactKeyFlag(), REGISTRY_LOGIN_FLAG, ...BROKER_FLAGS],
      examples: { "trivet table key product price": "writes table-product-team.key" },
      run: exclusiveHandler(parseTableKey, changeTableKey),
    },
  ],
};

function parsePublish(args: ParsedArguments): PublishTablesRequest {
  const conditions = parseConditions(args);
  const tables = args.operands.filter((_, nth) => nth % 2 === 0);
  const inputs = args.operands.filter((_, nth) => nth % 2 === 1);
  if (tables.length > inputs.length)
    throw new UsageError(
      `Name a ${args.has("from") ? "query" : "CSV file"} after the table ${tables.at(-1)}`,
    );
  return {
    ...parseShip(args, parseTableShares(args)),
    conditions,
    tables,
    takesOver: args.has(TAKE_OVER_FLAG.name),
    inputs,
    origin: parseOrigin(args),
    schemaFile: args.text("schema"),
    isForced: args.has("force"),
  };
}

function parseOrigin(args: ParsedArguments): PublishTablesRequest["origin"] {
  const url = args.text("from");
  if (url === undefined) return { kind: "csv", format: parseCsvFormat(args) };
  const csvFlags = CSV_FLAGS.map(({ name }) => name);
  refuseFlags(args, csvFlags, "a query");
  return { kind: "postgres", url };
}

function parseRemove(args: ParsedArguments): RemoveTableRequest {
  return { ...parseShip(args, null), table: args.operand, conditions: parseConditions(args) };
}

function parseTableKey(args: ParsedArguments): TableKeyRequest {
  return { ...parseKey(args), tables: args.operands, takesOver: args.has(TAKE_OVER_FLAG.name) };
}

/** Unlike an app, a table goes to all sites at once by default. A site cannot tell a wrong price, so a soak would show nothing. */
function parseTableShares(args: ParsedArguments): readonly number[] | null {
  if (args.has("steps")) return parseShares(args);
  return args.has("pilots") ? [] : null;
}

function parseConditions(args: ParsedArguments): List["for"] {
  const labels = new Map<string, readonly string[]>();
  for (const text of args.list(FOR_FLAG.name)) {
    const [, name = "", values = ""] = /^([^=]+)=(.+)$/.exec(text) ?? [];
    if (["", "node", "arch", "share"].includes(name))
      throw new UsageError(
        `--for: found ${JSON.stringify(text)}, but it must be like region=north or site=0421`,
      );
    // A site has one value for a label, so a second one can only be an alternative.
    labels.set(name, [...new Set([...(labels.get(name) ?? []), ...values.split(",")])].sort());
  }
  return parse(CONDITIONS, Object.fromEntries(labels), (faults) => new UsageError(`--for: ${faults}`));
}
