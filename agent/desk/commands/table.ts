import type { CommandGroup } from "../../cli/command.ts";
import { CSV_FLAGS } from "../../cli/tables/csv-flags.ts";
import { BROKER_FLAGS, REGISTRY_LOGIN_FLAG } from "../../server/fleet/connection-flags.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { bump, rollBack } from "../apps/deploy.ts";
import { KEY_FLAGS } from "../apps/keys.ts";
import { history, list, status, WATCH_FLAG } from "../apps/show.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";
import { DEADLINE } from "../fleet/rollout/rollout-run.ts";
import { byTable, keyForTables, TAKE_OVER_FLAG } from "../tables/owners.ts";
import { FOR_FLAG, publish, removeTable } from "../tables/publish.ts";
import { CHANGE_FLAGS, COMMON_FLAGS } from "./app.ts";
import { RUN_FLAGS, SKIP } from "./rollout.ts";

export const tableCommand: CommandGroup = {
  name: "table",
  summary: "publish SQL tables that head office owns, such as a price list",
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
      run: publish,
    },
    {
      name: "status",
      summary: "show which site has which release of a table",
      operands: "TABLE [SITE]",
      flags: [WATCH_FLAG, ...COMMON_FLAGS],
      examples: { "trivet table status product": "also says why a site could not switch" },
      run: byTable(status),
    },
    {
      name: "list",
      summary: "list the published tables and their teams' keys",
      flags: COMMON_FLAGS,
      examples: { "trivet table list": "tables that switch together share a line" },
      run: (args) => list(args, "tables"),
    },
    {
      name: "history",
      summary: "list a table's releases",
      operands: "TABLE",
      flags: COMMON_FLAGS,
      examples: { "trivet table history product": "shows the numbers that trivet table rollback takes" },
      run: byTable(history),
    },
    {
      name: "rollback",
      summary: "return to an earlier release of a table, and of those that switch with it",
      operands: "TABLE [RELEASE]",
      flags: CHANGE_FLAGS,
      examples: { "trivet table rollback product": "returns all sites to the release before this one" },
      run: byTable(rollBack),
    },
    {
      name: "retry",
      summary: "try a release again at the sites where it has failed",
      operands: "TABLE",
      flags: CHANGE_FLAGS,
      examples: { "trivet table retry product": "run it when you have removed the cause at a site" },
      run: byTable(bump("attempt")),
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
      run: removeTable,
    },
    {
      name: "key",
      summary: "make or revoke a key with which a team publishes these tables, and nothing else",
      operands: "TABLE...",
      flags: [...KEY_FLAGS, TAKE_OVER_FLAG, artifactKeyFlag(), REGISTRY_LOGIN_FLAG, ...BROKER_FLAGS],
      examples: { "trivet table key product price": "writes table-product-team.key" },
      run: (args) => exclusively(() => keyForTables(args)),
    },
  ],
};
