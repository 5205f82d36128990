import { setTimeout as delay } from "node:timers/promises";
import { TrivetError } from "../../platform/trivet-error.ts";
import { parseResponse, requestApi } from "../api-client.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, JSON_FLAG, printResult, UsageError } from "../command.ts";
import { Progress } from "../transfer.ts";

const TIMEOUT_MS = 30_000;
/** How long `--all` waits for head office to catch up, and how often it checks. */
const [READER_WAIT_MS, POLL_MS] = [600_000, 1_000];

export const captureCommand: Command = {
  name: "capture",
  summary: "put a table's changes into the stream",
  operands: "TABLE",
  flags: [
    { name: "all", doc: "also send a reset, and then every row that the table has now" },
    { name: "off", doc: "stop capturing the table" },
    JSON_FLAG,
    API_FLAG,
  ],
  examples: {
    "trivet capture sale": "then follow the sales with: curl 'http://127.0.0.1:4001/stream?topic=$rows/sale'",
  },
  async run(args) {
    const [table, off, apis] = [args.operand, args.has("off"), resolveApis(args)];
    if (off && args.has("all")) throw new UsageError("--all and --off cannot be used together");
    // Both requests below are safe to retry. A row may be sent twice, but readers of the stream treat an insert as an upsert.
    const post = async (path: string, body: object) =>
      parseResponse(
        await requestApi(apis, {
          path,
          body: JSON.stringify(body),
          timeoutMs: TIMEOUT_MS,
          retry: "idempotent",
        }),
      );
    const { captured } = await post("/stream/capture", { table, off });
    const lines = [`Topics of the captured tables: ${[captured].flat().join(", ") || "none"}.`];
    let total = 0;
    const progress = new Progress("");
    for (
      let [after, isDone, sinceMs]: [unknown, boolean, number] = [
        undefined,
        !args.has("all"),
        performance.now(),
      ];
      !isDone;
    ) {
      const { rows = 0, mustWait, after: next = after } = await post("/stream/resend", { table, after });
      [total, after, isDone] = [total + Number(rows), next, rows === 0 && !mustWait];
      progress.show(`${total} rows sent${mustWait ? "; waiting for head office" : ""}`);
      if (!mustWait) sinceMs = performance.now();
      else if (performance.now() - sinceMs < READER_WAIT_MS) await delay(POLL_MS);
      else
        throw new TrivetError(
          "command-failed",
          `Stopped after ${total} rows, because head office is too far behind. Run this again when it has caught up.`,
        );
    }
    progress.show("");
    if (args.has("all")) lines.push(`Sent all ${total} rows of ${table} to the stream.`);
    printResult(args, { captured, rows: total }, lines.join("\n"));
  },
};
