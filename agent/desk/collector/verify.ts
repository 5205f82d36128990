import { EXIT_CODE, type Output } from "../../cli/command.ts";
import { asciiLowerCase } from "../../core/store/sql/sql-tokens.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { count } from "../../platform/text/count.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { SiteView, TableView, Verified } from "../../server/database/reports/views.ts";
import type { ANSWERS } from "../../server/database/rows/doubles.ts";
import { type CollectorAddress, callCollector } from "./call-collector.ts";

const POLL_MS = 500;

export interface VerifyRequest {
  readonly collector: CollectorAddress;
  readonly site: string;
  readonly table: string;
  /** What to do with the rows that head office may count twice. */
  readonly doubles: (typeof ANSWERS)[number] | undefined;
  readonly timeoutMs: number;
}

/** Runs `trivet fleet verify`. The collector and the site do the work. The exit code is 3 if the two ends still differ. */
export async function verify({ collector, site, table, doubles, timeoutMs }: VerifyRequest): Promise<Output> {
  const query = new URLSearchParams({ site, table, doubles: doubles ?? "" });
  const endMs = clock.nowMs() + timeoutMs;
  await callCollector(collector, "POST", `api/verify?${query}`);
  const { verified, problem } = await retry(
    { clock },
    POLL_MS,
    async (): Promise<TableView | typeof AGAIN> => {
      const view: SiteView = JSON.parse(await callCollector(collector, "GET", `api/site?${query}`));
      const found = view.tables.find((each) => each.table === asciiLowerCase(table));
      if (found?.state === "up to date" && (found.verified ?? found.problem) !== null) return found;
      if (clock.nowMs() < endMs) return AGAIN;
      throw new TrivetError(
        "command-failed",
        `Site ${site} has not finished. It may be offline or far behind, or may no longer send ${table}. The request stays, and head office's page will show the result.`,
      );
    },
  );
  const lines = [
    ...(verified ? describe(site, table, verified) : []),
    ...(problem ? [`Problem: ${problem}.`] : []),
  ];
  return {
    result: { ...verified, problem },
    text: lines,
    exitCode: verified?.extra === 0 && problem === null ? EXIT_CODE.done : EXIT_CODE.degraded,
  };
}

function describe(
  site: string,
  table: string,
  { siteRows, officeRows, repaired, extra }: Verified,
): readonly string[] {
  return [
    `Site ${site} has ${count(siteRows, "row")} in ${table}, and head office has ${officeRows}.`,
    ...(repaired + extra === 0 ? ["All rows are equal."] : []),
    ...(repaired > 0 ? [`Repaired ${count(repaired, "row")} that head office lacked or had wrong.`] : []),
    ...(extra > 0
      ? [`Head office has ${count(extra, "row")} that the site does not have. Nothing was deleted.`]
      : []),
  ];
}
