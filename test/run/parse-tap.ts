import { Parser, type Result } from "tap-parser";

export interface TapReport {
  /** True if the report is complete and nothing in it failed. */
  isOk: boolean;
  /** The number of tests, including nested ones. */
  tests: number;
  passed: number;
  failed: number;
  /** The reason of each skipped test. */
  readonly skips: string[];
  /** The report without what passed: failed assertions in full, and the names and comments of the tests around them. */
  excerpt: string;
}

/** Reads the TAP output of one test file. The output may end anywhere. */
export function parseTap(text: string): TapReport {
  const report: TapReport = { isOk: false, tests: 0, passed: 0, failed: 0, skips: [], excerpt: "" };
  const parser = new Parser();
  const excerpt = follow(parser, report);
  parser.on("plan", ({ end, comment }) => {
    if (end === 0 && text !== "") report.skips.push(comment || "no reason given");
  });
  parser.end(text);
  // The parser takes empty output for a skipped file.
  report.isOk = parser.ok && /^1\.\.\d+/m.test(text);
  report.excerpt = excerpt().trimEnd();
  return report;
}

/** Counts the assertions of one test and its subtests in `report`. Returns a function that gives the test's excerpt. */
function follow(parser: Parser, report: TapReport): () => string {
  let text = "";
  /** The subtest that the next assertion concludes. It stays open if the process dies in it. */
  let subtest: { readonly excerpt: () => string; readonly failedBefore: number } | null = null;
  parser.on("child", (child: Parser) => {
    report.tests += 1;
    subtest = { excerpt: follow(child, report), failedBefore: report.failed };
  });
  for (const event of ["comment", "extra"]) {
    parser.on(event, (line: string) => {
      text += line;
    });
  }
  parser.on("assert", (result: Result) => {
    if (result.skip) report.skips.push(result.skip === true ? "no reason given" : result.skip);
    else if (result.ok || result.todo) report.passed += subtest === null ? 1 : 0;
    else {
      text += indent(subtest?.excerpt() ?? "");
      // The conclusion of a subtest adds nothing to the failures inside it.
      if (subtest === null || subtest.failedBefore === report.failed) {
        report.failed += 1;
        text += Parser.stringify([["assert", result]]);
      }
    }
    subtest = null;
  });
  return () => text + indent(subtest?.excerpt() ?? "");
}

export function indent(text: string): string {
  return text.replace(/^(?=.)/gm, "  ");
}
