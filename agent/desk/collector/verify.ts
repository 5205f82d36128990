import {
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseChoice,
  printResult,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { asciiLowerCase } from "../../core/store/sql/sql-tokens.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { count } from "../../platform/text/count.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { SiteView, TableView, Verified } from "../../server/database/reports/views.ts";
import { ANSWERS } from "../../server/database/rows/doubles.ts";
import { COLLECTOR_FLAGS, callCollector } from "./call-collector.ts";

const POLL_MS = 500;
const TIMEOUT = durationFlag({ name: "timeout", doc: "how long to wait for the site", default: "10m" });

const DOUBLES: FlagSpec = {
  name: "doubles",
  placeholder: ANSWERS.join("|"),
  doc: "what to do with the purged and gone rows that head office may count twice",
};

export const VERIFY_FLAGS: readonly FlagSpec[] = [DOUBLES, ...COLLECTOR_FLAGS, TIMEOUT, JSON_FLAG];

/** Runs `trivet fleet verify`. The collector and the site do the work. Resolves with exit code 3 if the two ends still differ. */
export async function verify(args: ParsedArguments): Promise<number> {
  const [site = "", table = ""] = args.operands;
  const doubles = parseChoice(args, DOUBLES.name, ANSWERS) ?? "";
  const query = new URLSearchParams({ site, table, doubles });
  const endMs = clock.nowMs() + TIMEOUT.readMs(args);
  await callCollector(args, "POST", `api/verify?${query}`);
  const { verified, problem } = await retry(
    { clock },
    POLL_MS,
    async (): Promise<TableView | typeof AGAIN> => {
      const view: SiteView = JSON.parse(await callCollector(args, "GET", `api/site?${query}`));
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
  printResult(args, { ...verified, problem }, lines);
  return verified?.extra === 0 && problem === null ? EXIT_CODE.done : EXIT_CODE.degraded;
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
