import {
  type Command,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseChoice,
  UsageError,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { SQL_MODES } from "../../cli/sql-mode.ts";
import type { CollectRequest } from "../../server/collector/collect.ts";
import type { QueryRequest } from "../../server/collector/query.ts";
import {
  type InstallRequest,
  installService,
  SERVICE_FLAGS,
  SERVICE_NAME,
} from "../../server/collector/service.ts";
import { DEFAULT_ADDRESS, readToken } from "../../server/collector/web-server.ts";
import { MESSAGE_DAYS } from "../../server/database/history.ts";
import { ANSWERS } from "../../server/database/rows/doubles.ts";
import { DEFAULT_FILE } from "../../server/database/sqlite-file.ts";
import { COLLECTOR_KEY } from "../../server/fleet/secret-files.ts";
import type { CollectorAddress } from "../collector/call-collector.ts";
import { type VerifyRequest, verify } from "../collector/verify.ts";
import { LOGIN_FLAGS, parseConnection } from "./connection-flags.ts";
import { handler } from "./handler.ts";

/** The subcommands of `trivet fleet` that run the collector, or ask it. */

const QUOTA_MIB = 500;

const QUOTA_FLAG: FlagSpec = {
  name: "site-quota",
  placeholder: "MIB",
  doc: `how many MiB one site may add to the database in a day (default ${QUOTA_MIB})`,
};

const MESSAGE_DAYS_FLAG: FlagSpec = {
  name: "message-days",
  placeholder: "DAYS",
  doc: `how many days to keep the sites' messages, at least ${MESSAGE_DAYS.min}; the tables' rows stay (default ${MESSAGE_DAYS.usual})`,
};

const TOKEN_FILE: FlagSpec = {
  name: "token-file",
  placeholder: "FILE",
  doc: "a file with the token for the collector's page, which is required unless that is on loopback",
};

const INSTALL_FLAG: FlagSpec = {
  name: "install",
  doc: `as root: run it with these flags as the systemd service ${SERVICE_NAME}, whose user cannot read your other keys`,
};

const QUERY_FLAGS: readonly FlagSpec[] = [
  {
    name: "file",
    placeholder: "FILE",
    doc: `the collector's SQLite file (default ${DEFAULT_FILE}, or else that of the installed service)`,
  },
  { name: "mode", placeholder: SQL_MODES.join("|"), doc: "output format (default table)" },
];

/** The flags of a command that asks a running collector. */
export const COLLECTOR_FLAGS: readonly FlagSpec[] = [
  {
    name: "collector",
    placeholder: "URL",
    doc: `the page of a running collector (default http://${DEFAULT_ADDRESS})`,
  },
  TOKEN_FILE,
];

const TIMEOUT = durationFlag({ name: "timeout", doc: "how long to wait for the site", default: "10m" });

const DOUBLES: FlagSpec = {
  name: "doubles",
  placeholder: ANSWERS.join("|"),
  doc: "what to do with the purged and gone rows that head office may count twice",
};

const VERIFY_FLAGS: readonly FlagSpec[] = [DOUBLES, ...COLLECTOR_FLAGS, TIMEOUT, JSON_FLAG];

export const collectCommand: Command = {
  name: "collect",
  summary: "receive the sites' data and reports at head office, and serve its page, until it is stopped",
  flags: [
    {
      name: "into",
      placeholder: "DATABASE",
      doc: `postgres://USER@HOST/DATABASE, an SQLite file, or - for JSON lines (TRIVET_FLEET_INTO; default ${DEFAULT_FILE})`,
    },
    {
      name: "http",
      placeholder: "HOST:PORT",
      doc: `where to serve the page and the metrics, or off (default ${DEFAULT_ADDRESS}, or off for JSON lines)`,
    },
    TOKEN_FILE,
    { name: "part", placeholder: "N/COUNT", doc: "serve only this part of the sites, such as 2/4" },
    QUOTA_FLAG,
    MESSAGE_DAYS_FLAG,
    INSTALL_FLAG,
    COLLECTOR_KEY,
    ...LOGIN_FLAGS,
  ],
  examples: {
    "trivet fleet collect": `keeps the tables of all sites in ${DEFAULT_FILE}`,
    "trivet fleet collect --into postgres://trivet@db.example/shop": "keeps them in PostgreSQL",
    "sudo trivet fleet collect --install": "keeps the collector running, also after a reboot",
  },
  async run(args) {
    if (args.has(INSTALL_FLAG.name)) return installService(parseInstall(args));
    const { collect } = await import("../../server/collector/collect.ts");
    return collect(parseCollect(args));
  },
};

export const queryCommand: Command = {
  name: "sql",
  summary: "query the collector's SQLite file",
  operands: "STATEMENT",
  flags: QUERY_FLAGS,
  examples: {
    'trivet fleet sql "SELECT site, sum(cents) FROM sale GROUP BY site"': "works while the collector runs",
  },
  async run(args) {
    const { query } = await import("../../server/collector/query.ts");
    return query(parseQuery(args));
  },
};

export const verifyCommand: Command = {
  name: "verify",
  summary: "compare a site's table with head office's copy, and have the site send what differs",
  operands: "SITE TABLE",
  flags: VERIFY_FLAGS,
  examples: {
    "trivet fleet verify 0421 sale": "deletes no row; exits with 3 if the two still differ",
    "trivet fleet verify 0421 sale --doubles drop": "deletes the earlier copies of rows that have returned",
  },
  run: handler(parseVerify, verify),
};

function parseCollect(args: ParsedArguments): CollectRequest {
  return {
    connection: parseConnection(args),
    keyFile: args.text(COLLECTOR_KEY.name),
    part: parsePart(args.text("part") ?? "1/1"),
    quotaMib: parseAmount(args, QUOTA_FLAG, { usual: QUOTA_MIB, min: 1 }),
    messageDays: parseAmount(args, MESSAGE_DAYS_FLAG, MESSAGE_DAYS),
    into: parseInto(args) ?? DEFAULT_FILE,
    address: args.text("http"),
    tokenFile: args.text(TOKEN_FILE.name),
  };
}

function parseInstall(args: ParsedArguments): InstallRequest {
  const given = SERVICE_FLAGS.flatMap((name) => {
    const value = name === "into" ? parseInto(args) : args.text(name);
    return value === undefined ? [] : [[name, value] as const];
  });
  return { keyFile: args.text(COLLECTOR_KEY.name), flags: new Map(given) };
}

function parsePart(text: string): CollectRequest["part"] {
  const [nth = 0, count = 0] = /^\d+\/\d+$/.test(text) ? text.split("/").map(Number) : [];
  if (nth < 1 || nth > count)
    throw new UsageError(`--part: found ${JSON.stringify(text)}, but it must be like 2/4`);
  return { nth, count };
}

function parseAmount(args: ParsedArguments, { name }: FlagSpec, { usual, min }: typeof MESSAGE_DAYS): number {
  const text = args.text(name) ?? `${usual}`;
  if (/^[1-9]\d{0,8}$/.test(text) && Number(text) >= min) return Number(text);
  throw new UsageError(
    `--${name}: found ${JSON.stringify(text)}, but it must be a whole number of at least ${min}`,
  );
}

/** Returns the database that `--into` or the environment names, if any. */
function parseInto(args: ParsedArguments): string | undefined {
  return args.text("into") ?? (process.env["TRIVET_FLEET_INTO"] || undefined);
}

function parseQuery(args: ParsedArguments): QueryRequest {
  return {
    sql: args.operand,
    file: args.text("file"),
    mode: parseChoice(args, "mode", SQL_MODES) ?? "table",
  };
}

function parseVerify(args: ParsedArguments): VerifyRequest {
  const [site = "", table = ""] = args.operands;
  return {
    site,
    table,
    doubles: parseChoice(args, DOUBLES.name, ANSWERS),
    timeoutMs: TIMEOUT.readMs(args),
    collector: parseCollectorAddress(args),
  };
}

export function parseCollectorAddress(args: ParsedArguments): CollectorAddress {
  const url = args.text("collector") ?? `http://${DEFAULT_ADDRESS}`;
  if (!/^https?:\/\//.test(url) || !URL.canParse(url))
    throw new UsageError(`--collector must be a URL such as http://${DEFAULT_ADDRESS}`);
  return { url, token: readToken(args.text(TOKEN_FILE.name)) };
}
