import { setTimeout as delay } from "node:timers/promises";
import type { JsonObject } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { parseResponse, requestApi } from "../api-client.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, JSON_FLAG, printResult, type TopLevel, UsageError } from "../command.ts";
import { showStatus } from "../transfer.ts";

const TIMEOUT_MS = 30_000;
/** How long `--all` waits for head office to catch up, and how often it checks. */
const READER_WAIT_MS = 600_000;
const POLL_MS = 1_000;

export const captureCommand: TopLevel<Command> = {
  name: "capture",
  operands: "TABLE",
  flags: [
    { name: "all", doc: "also send a reset, and then a snapshot with every row of the table" },
    { name: "off", doc: "stop capturing the table" },
    JSON_FLAG,
    API_FLAG,
  ],
  examples: {
    "trivet capture sale": "then follow the sales with: curl 'http://127.0.0.1:4001/stream?topic=$rows/sale'",
  },
  async run(args) {
    const table = args.operand;
    const off = args.has("off");
    const apis = resolveApis(args);
    if (off && args.has("all")) throw new UsageError("--all and --off cannot be used together");
    // Both requests below are safe to retry. At worst, the snapshot begins again.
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
    if (args.has("all")) {
      await sendSnapshot((begin) => post("/stream/snapshot", { table, begin }));
      lines.push(`Sent all rows of ${table} to the stream.`);
    }
    printResult(args, { captured }, lines);
  },
};

async function sendSnapshot(step: (begin: boolean) => Promise<JsonObject>): Promise<void> {
  let sinceMs = performance.now();
  for (let response = await step(true); response["rows"] !== null; response = await step(false)) {
    const { rows, mustWait } = response;
    showStatus(mustWait ? "waiting for head office" : `${rows} rows sent`);
    if (!mustWait) sinceMs = performance.now();
    else if (performance.now() - sinceMs < READER_WAIT_MS) await delay(POLL_MS);
    else
      throw new TrivetError(
        "command-failed",
        "Stopped, because head office is too far behind. If the site sends this table, it continues by itself once head office has caught up.",
      );
  }
  showStatus("");
}
