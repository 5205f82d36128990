import { setTimeout as delay } from "node:timers/promises";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import type { ApiAddress } from "../api-flags.ts";
import { observeAgent } from "./agent-parts.ts";
import type { Part } from "./part.ts";
import { NEW_PODS, PodObserver } from "./pod-observer.ts";
import { isRunning, judgeUnit, readUnits, type Unit } from "./units.ts";

/** The state of a box before an update. One release writes it as JSON, and the next one reads it. */
export interface Baseline {
  readonly bootId: string | null;
  /** The parts that worked, apart from units. */
  readonly parts: readonly Part[];
  readonly units: readonly Unit[];
}

interface VerifyOptions {
  readonly apis: readonly ApiAddress[];
  readonly baseline: Baseline;
  /** The names or patterns of the units that the update has installed. */
  readonly newUnits: readonly string[];
  /** All parts must work without interruption for `steadyMs`, and must start to do so within `deadlineMs`. */
  readonly steadyMs: number;
  readonly deadlineMs: number;
}

const SAMPLE_MS = 2_000;
/** How long a baseline waits for the probe pod to start. */
const PROBE_MS = 60_000;

/** Observes the box at least twice, so that a brief outage does not hide a part. Rejects if systemctl fails. */
export async function takeBaseline(apis: readonly ApiAddress[]): Promise<Baseline> {
  const pods = new PodObserver();
  const working = new Map<string, Part>();
  const endMs = performance.now() + PROBE_MS;
  for (let samples = 1; ; samples++) {
    const parts = [...(await observeAgent(apis)), ...(await pods.observe())];
    const unwell = namesOf(parts.filter(({ works, isUnsettled }) => !works || isUnsettled));
    for (const part of parts) if (!unwell.includes(part.name)) working.set(part.name, part);
    if (samples >= 2 && (!unwell.includes(NEW_PODS) || performance.now() > endMs)) break;
    await delay(SAMPLE_MS);
  }
  await pods.close();
  return { bootId: await readBootId(), parts: [...working.values()], units: await readUnits() };
}

/** Returns the names of the parts that work, and of the units that run permanently. */
export function listWorking({ parts, units }: Baseline): readonly string[] {
  return namesOf([...parts, ...units.filter((unit) => isRunning(unit) && unit.lifetime !== "on demand")]);
}

/** Watches the box after an update. Resolves with no names if it works, or else with the names of the parts that failed last. */
export async function findBroken(options: VerifyOptions): Promise<readonly string[]> {
  const pods = new PodObserver();
  const endMs = performance.now() + options.deadlineMs;
  let previous: readonly Part[] | null = null;
  try {
    for (let steadySinceMs = 0; ; await delay(SAMPLE_MS)) {
      const parts = [...(await checkParts(options, pods)), ...(await checkUnits(options))];
      const broken = parts.filter((part) => !part.works || hasRestarted(part, previous ?? []));
      const nowMs = performance.now();
      if (broken.length > 0 && nowMs > endMs) return namesOf(broken);
      if (broken.length > 0 || previous === null) steadySinceMs = nowMs;
      else if (nowMs - steadySinceMs >= options.steadyMs) return [];
      previous = parts;
    }
  } finally {
    await pods.close();
  }
}

/** Returns the current state of the baseline's parts. */
async function checkParts({ apis, baseline }: VerifyOptions, pods: PodObserver): Promise<readonly Part[]> {
  const all = [...(await observeAgent(apis)), ...(await pods.observe())];
  return baseline.parts.flatMap(({ name, mayLeave }) => {
    const found = all.filter((part) => part.name === name);
    return found.length > 0 || mayLeave ? found : [{ name, works: false }];
  });
}

/** Returns the current state of the units that ran before, and of the new ones. An update may retire a unit by removing or masking it. */
async function checkUnits({ baseline, newUnits }: VerifyOptions): Promise<readonly Part[]> {
  const units = await readUnits([...namesOf(baseline.units.filter(isRunning)), ...newUnits]).catch(
    () => null,
  );
  if (units === null) return [{ name: "systemd", works: false }];
  const before = new Map(baseline.units.map((unit) => [unit.name, unit]));
  const hasRebooted = baseline.bootId !== (await readBootId());
  return units.map((unit) => judgeUnit(unit, before.get(unit.name), hasRebooted));
}

function hasRestarted({ name, run }: Part, previous: readonly Part[]): boolean {
  const runs = previous.filter((part) => part.name === name).map((part) => part.run);
  return runs.length > 0 && !runs.includes(run);
}

function namesOf(parts: readonly Pick<Part, "name">[]): readonly string[] {
  return [...new Set(parts.map(({ name }) => name))];
}

function readBootId(): Promise<string | null> {
  return systemFilesAt("").read("proc/sys/kernel/random/boot_id");
}
