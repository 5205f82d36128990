import { createReadStream, createWriteStream } from "node:fs";
import { open, rm } from "node:fs/promises";
import { join } from "node:path";
import type { Writable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { systemClock } from "../../platform/clock.ts";
import { errorForFailover, firstApi, readResponse, sendRequest } from "../api-client.ts";
import { type ApiAddress, ONE_API_FLAG } from "../api-flags.ts";
import { type Command, JSON_FLAG, printResult, refuseFlags, UsageError } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { Progress, withStallTimeout } from "../transfer.ts";
import { createTemporaryDirectory } from "../whole-database.ts";

export const salvageCommand: Command = {
  name: "salvage",
  summary: "write a box's own copy of the tables to a SQLite file, with the writes that the site lacks",
  operands: "FILE",
  flags: [
    {
      name: "from",
      placeholder: "DIR",
      doc: "read this data directory or directory of its quarantine, instead of asking an agent",
    },
    JSON_FLAG,
    DATA_FLAG,
    ONE_API_FLAG,
  ],
  examples: {
    "trivet --site 0421 node salvage lost.db --node till-3": "fetches what till-3 has saved on its return",
    "trivet node salvage lost.db --from /mnt/var/lib/trivet": "reads the card of a dead box",
  },
  async run(args) {
    const path = args.operand;
    const from = args.text("from");
    if (from !== undefined) refuseFlags(args, ["api", "data"], "--from");
    if (args.site && (from !== undefined || !args.has("node")))
      throw new UsageError("With --site, omit --from, and add --node with the box that has the writes");
    const apis = from === undefined ? apisForAdmin(args) : [];
    if (apis.length > 1) throw new UsageError("--api: specify only one agent, the one that has the writes");
    // An existing file may be the only copy of what an earlier run has salvaged.
    const file = createWriteStream(path, { fd: await open(path, "wx", 0o600), flush: true });
    try {
      await (from === undefined ? firstApi(apis, (api) => download(api, file)) : readDirectory(from, file));
    } catch (error) {
      file.destroy();
      await rm(path);
      throw error;
    }
    const bytes = file.bytesWritten;
    printResult(args, { path, bytes }, `${path}: ${bytes} bytes`);
  },
};

function download(api: ApiAddress, file: Writable): Promise<void> {
  return withStallTimeout(api, { progress: new Progress("received") }, async (meter, signal) => {
    const request = { method: "GET", path: "/cluster/salvage", headers: {}, body: "", signal } as const;
    const incoming = await sendRequest(api, { ...request, responseBytesMax: Infinity });
    if (incoming.statusCode !== 200) throw errorForFailover(await readResponse(api, incoming));
    await pipeline(incoming, meter, file);
  });
}

async function readDirectory(from: string, file: Writable): Promise<void> {
  const { salvageReplica } = await import("../../core/startup/salvage-replica.ts");
  await using temporary = await createTemporaryDirectory();
  const to = join(temporary.directory, "salvaged.db");
  await salvageReplica({ from, to, leaveBytes: 0, clock: systemClock, logger: { log: () => undefined } });
  await pipeline(createReadStream(to), file);
}
