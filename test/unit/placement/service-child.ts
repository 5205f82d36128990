// Opens the service record in the directory given as the first argument, prints what it found, and runs until it gets a signal. SIGTERM
// stops it cleanly.
import { UptimeRecord } from "../../../agent/core/placement/measure/uptime-record.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";

const [, , path = ""] = process.argv;
const alive = setInterval(() => undefined, 1_000);
const record = await UptimeRecord.open(() => NodeDirectory.open(path), systemClock);
process.once("SIGTERM", () => void record.close(true).then(() => clearInterval(alive)));
process.stdout.write(`${record.summary.uncleanRestarts} failures\n`);
