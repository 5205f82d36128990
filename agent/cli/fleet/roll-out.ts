import { existsSync, readdirSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { parseJsonObject } from "../../platform/text.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { EXIT_CODE, type ParsedArguments, printAnswer, UsageError } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { knownFleet } from "./fleet-file.ts";
import { parseRollout, type Rollout } from "./rollout.ts";
import { type Outcome, RolloutRun, type RunOptions } from "./rollout-run.ts";
import { describeProgress, describeSites, sitesAt } from "./site-progress.ts";
import { type Io, read, sitesIn, withBroker } from "./with-broker.ts";

/** A rollout takes hours, so it must survive a broker restart. These values allow an outage of about an hour. */
const [RETRY_MS, RETRIES_MAX] = [10_000, 360];

export const SOAK = durationFlag({
  name: "soak",
  doc: "the minimum time that each step runs",
  default: "1h",
  minMs: 0,
});
export const DEADLINE = durationFlag({
  name: "deadline",
  doc: "count a site as failed if it is unresponsive or still applying after this long",
  default: "15m",
});

/**
 * Resolves with 0 if no site has failed, and with 1 if the rollout was undone. Resolves with 3 if a site is incomplete, or if
 * some sites have failed but no more than `--stop-at` allows.
 */
export async function rollOut(path: string, given: ParsedArguments, io: Io): Promise<number> {
  const run = runOf(path, given, io);
  // Retry only after a first successful connection. An address that never worked is more likely a typo than an outage.
  for (let retries = 0; ; retries--) {
    try {
      return await withBroker(given, io, async (broker) => {
        retries = RETRIES_MAX;
        const { isUndone, sites } = await run.run(broker);
        printAnswer(given, io, { isUndone, sites }, describeOutcome({ isUndone, sites }));
        if (isUndone) return EXIT_CODE.failed;
        return sitesAt(sites, "failed", "incomplete").length > 0 ? EXIT_CODE.degraded : EXIT_CODE.done;
      });
    } catch (error) {
      if (retries === 0 || !isTrivetError(error, "broker-unreachable")) throw error;
      io.stderr.write(`${error.message} Retrying.\n`);
      await delay(RETRY_MS);
    }
  }
}

function describeOutcome({ isUndone, sites }: Outcome): string {
  const progress = describeProgress(sites);
  if (isUndone) return `The rollout failed and is being rolled back: ${progress}`;
  if (sites.some(({ stage }) => stage !== "good"))
    return `The rollout finished, but not all sites are updated: ${progress}`;
  const overriding = describeSites(sites.filter(({ reason }) => reason).map(({ site }) => site));
  return `All sites are updated${overriding && `, but local settings override the document at ${overriding}`}.`;
}

/** Reverts a running or finished rollout. If `path` is null, uses the only rollout file in the working directory. */
export async function undo(path: string | null, given: ParsedArguments, io: Io): Promise<number> {
  const [only, ...others] =
    path === null ? readdirSync(".").filter((name) => name.endsWith(".rollout")) : [path];
  if (only === undefined || others.length > 0)
    throw new UsageError(
      "Specify the rollout: trivet fleet undo FILE.rollout. To revert trivet fleet publish, publish the previous file with --replace",
    );
  const run = runOf(only, given, io);
  return withBroker(given, io, async (broker) => {
    const { isUndone, sites } = await run.undo(broker);
    const text = `Restored the previous document on the broker: ${describeProgress(sites)}`;
    printAnswer(given, io, { isUndone, sites }, text);
    if (sitesAt(sites, "failed", "applying").length > 0) return EXIT_CODE.failed;
    return sitesAt(sites, "incomplete").length > 0 ? EXIT_CODE.degraded : EXIT_CODE.done;
  });
}

function runOf(path: string, given: ParsedArguments, io: Io): RolloutRun {
  const rollout = parseRollout(read(path));
  if (rollout === null)
    throw new UsageError(`${path} is not a rollout file. Create one with trivet fleet prepare`);
  const fleet = knownFleet();
  if (rollout.fleet !== fleet.fleet)
    throw new UsageError(`${path} is for the fleet ${rollout.fleet}, but fleet.json is for ${fleet.fleet}`);
  const soakMs = SOAK.readMs(given);
  const deadlineMs = DEADLINE.readMs(given);
  const stopAt = Number(given.text("stop-at") ?? "2");
  if (!(stopAt >= 0 && stopAt <= 100)) throw new UsageError("--stop-at must be a percentage from 0 to 100");
  const log = (line: string): void => void io.stderr.write(`${line}\n`);
  const skipped = sitesIn(given, "skip", fleet);
  return new RolloutRun({
    rollout,
    soakMs,
    deadlineMs,
    stopAt,
    skipped,
    log,
    ...memoryOf(path, rollout),
  });
}

/** Loads and saves the run's state in `PATH.sites`. The stored version distinguishes it from an earlier rollout of the same name. */
function memoryOf(path: string, { undo: { version } }: Rollout): Pick<RunOptions, "memory" | "save"> {
  const file = `${path}.sites`;
  const saved = existsSync(file) ? parseJsonObject(read(file)) : null;
  const list = (name: string) =>
    saved?.["version"] === version && Array.isArray(saved[name]) ? saved[name] : [];
  return {
    memory: { participants: list("participants"), healthy: list("healthy") },
    save: (memory) => replaceFileAt(file, JSON.stringify({ version, ...memory })),
  };
}
