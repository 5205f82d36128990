import { fdatasyncSync, fstatSync, writeFileSync } from "node:fs";
import { promisify } from "node:util";
import { errorFromResponse, requestApi, rotateTo } from "../../cli/api-client.ts";
import type { ApiAddress } from "../../cli/api-flags.ts";
import { EXIT_CODE } from "../../cli/command.ts";
import { parseJsonObject } from "../../platform/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { SentMessage } from "../../services/fleet/private-message.ts";
import { rankOf, type SiteStatus } from "../fleet/show-sites.ts";

const STDOUT = 1;

export interface SiteMessages {
  readonly site: string;
  readonly messages: readonly SentMessage[];
}

/** Where the collector stores what it receives. Each method resolves once the data is durable, and is safe to repeat. */
export interface Sink {
  writeMessages(batches: readonly SiteMessages[]): Promise<void>;
  writeSites(sites: readonly SiteStatus[]): Promise<void>;
}

/** Prints each message as a JSON line. Duplicates are possible, because a site resends its messages until it gets a receipt. */
export function linesSink(): Sink {
  const print = fstatSync(STDOUT).isFile()
    ? fileAppender()
    : promisify<string>(process.stdout.write.bind(process.stdout));
  // Other commands succeed if their reader stops early. The collector must fail, so that its supervisor restarts it.
  process.stdout.prependListener("error", (error) => {
    process.stderr.write(`trivet: Cannot print the messages: ${messageOf(error)}\n`);
    process.exit(EXIT_CODE.failed);
  });
  const toLines = ({ site, messages }: SiteMessages) =>
    messages.map((message) => `${JSON.stringify({ site, ...message, text: message.text ?? undefined })}\n`);
  return {
    writeMessages: async (batches) => print(batches.flatMap(toLines).join("")),
    writeSites: async () => undefined,
  };
}

/** Writes to a standard output that is a file. `process.stdout` does not sync it, and reports success if a full disk takes only a part. */
function fileAppender(): (lines: string) => void {
  // After a failed write, in this run or an earlier one, the file may end in the middle of a line.
  let mayBeTorn = fstatSync(STDOUT).size > 0;
  return (lines) => {
    const text = mayBeTorn ? `\n${lines}` : lines;
    mayBeTorn = true;
    writeFileSync(STDOUT, text);
    fdatasyncSync(STDOUT);
    mayBeTorn = false;
  };
}

/** The unique key includes the time `at`, because a rebuilt site reuses its message ids. `seq` is the order of arrival. */
const MESSAGE_TABLE =
  "CREATE TABLE IF NOT EXISTS message (seq INTEGER PRIMARY KEY, site TEXT NOT NULL, id INTEGER NOT NULL, at INTEGER NOT NULL, topic TEXT NOT NULL, payload NOT NULL, UNIQUE (site, id, at))";
/**
 * The parameter is a JSON object that maps each site to its messages. `ON CONFLICT` skips only duplicates, whereas `OR IGNORE` would hide
 * other constraint violations too. Without `WHERE true`, SQLite would parse `ON` as part of the join.
 */
const INSERT_MESSAGES = `INSERT INTO message (site, id, at, topic, payload)
  SELECT s.key, m.value ->> 0, m.value ->> 1, m.value ->> 2, ifnull(m.value ->> 3, unhex(m.value ->> 4))
  FROM json_each(?) AS s CROSS JOIN json_each(s.value) AS m WHERE true
  ON CONFLICT (site, id, at) DO NOTHING`;

/** The dashboard reads this table. `rank` is lowest for the worst site. `checked` is the Unix time at which the collector wrote the row. */
const SITE_TABLE =
  "CREATE TABLE IF NOT EXISTS site (site TEXT PRIMARY KEY, rank REAL, health TEXT, state TEXT, problem TEXT, checked INTEGER, report TEXT)";
/** Inserts or updates each site's row. If the broker has lost a site's report, the row keeps its previous report. */
const UPSERT_SITES = `INSERT INTO site (site, rank, health, state, problem, checked, report)
  SELECT value ->> 0, value ->> 1, value ->> 2, value ->> 3, value ->> 4, value ->> 5, value ->> 6 FROM json_each(?) WHERE true
  ON CONFLICT (site) DO UPDATE SET (rank, state, problem, checked) = (excluded.rank, excluded.state, excluded.problem, excluded.checked),
    health = iif(excluded.report IS NULL AND report IS NOT NULL, 'no uplink', excluded.health), report = ifnull(excluded.report, report)`;

const TIMEOUT_MS = 30_000;
/** A response has only a count or an error message for each statement. */
const RESPONSE_BYTES_MAX = 16 * 1024;

/** Writes to a Trivet or rqlite cluster. Each write is one statement, whose only parameter is the rows as JSON. */
export class SqlSink implements Sink {
  #apis: readonly ApiAddress[];
  #hasTables = false;

  constructor(apis: readonly ApiAddress[]) {
    this.#apis = apis;
  }

  writeMessages(batches: readonly SiteMessages[]): Promise<void> {
    const toRow = ({ id, at, topic, text, hex }: SentMessage) => [id, at, topic, text, hex];
    return this.#write(
      INSERT_MESSAGES,
      Object.fromEntries(batches.map(({ site, messages }) => [site, messages.map(toRow)])),
    );
  }

  writeSites(sites: readonly SiteStatus[]): Promise<void> {
    const checked = Math.floor(Date.now() / 1_000);
    const toRow = (each: SiteStatus) => [
      each.site,
      rankOf(each),
      each.health,
      each.state,
      each.problems.join("; "),
      checked,
      each.report,
    ];
    return this.#write(UPSERT_SITES, sites.map(toRow));
  }

  async #write(sql: string, rows: object): Promise<void> {
    try {
      if (!this.#hasTables) await this.#execute([MESSAGE_TABLE, SITE_TABLE]);
      this.#hasTables = true;
      await this.#execute([[sql, JSON.stringify(rows)]]);
    } catch (error) {
      // The database may have been replaced, so create the tables again before the next write.
      this.#hasTables = false;
      throw error;
    }
  }

  async #execute(statements: readonly unknown[]): Promise<void> {
    const request = {
      path: "/db/execute",
      body: JSON.stringify(statements),
      timeoutMs: TIMEOUT_MS,
      responseBytesMax: RESPONSE_BYTES_MAX,
      retry: "idempotent",
    } as const;
    const response = await requestApi(this.#apis, request);
    this.#apis = rotateTo(response.api, this.#apis);
    const results = response.status === 200 ? parseJsonObject(response.text)?.["results"] : null;
    if (
      !Array.isArray(results) ||
      results.length !== statements.length ||
      !results.every((result) => result instanceof Object)
    )
      throw errorFromResponse(response);
    const failure = results.find((result) => result.error !== undefined);
    if (failure) throw new TrivetError("sql-error", failure.error);
  }
}
