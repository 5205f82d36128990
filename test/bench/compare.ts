import type { LoadTarget, Operation } from "./contender.ts";
import { type Load, type LoadFigures, measureLoad } from "./load.ts";

export const CLIENTS = [1, 64];
export const KIB = 1_024;

interface Comparison<Target> extends Load {
  readonly operation: Operation;
  /** Extra text for the title. */
  readonly remark?: string;
  readonly rounds: number;
  /** Sends the requests to a follower instead of the leader. */
  readonly atFollower?: boolean;
  /** Runs before each round of each contender. */
  readonly prepare?: (contender: Target) => Promise<unknown>;
}

/** Warms up Node's JIT compiler, because these programs run for years in production. */
export async function warmUp(
  contenders: readonly LoadTarget[],
  operation: Operation,
  seconds: number,
): Promise<void> {
  for (const contender of contenders) {
    const leader = await contender.untilLed();
    for (const clients of CLIENTS)
      await measureLoad(contender, leader, leader.requestOf(operation), {
        clients,
        seconds: seconds / CLIENTS.length,
      });
  }
}

/** Loads the leader of each contender in turn. Every figure is the median of its rounds. */
export async function compareLoad<Target extends LoadTarget>(
  contenders: readonly Target[],
  comparison: Comparison<Target>,
): Promise<void> {
  const { operation, remark = "", clients, rounds, prepare, atFollower = false } = comparison;
  const measured = contenders.map((): LoadFigures[] => []);
  for (let round = 0; round < rounds; round++) {
    for (const [nth, contender] of contenders.entries()) {
      await prepare?.(contender);
      const leader = await contender.untilLed();
      const asked = (atFollower && contender.members.find((member) => member !== leader)) || leader;
      measured[nth]?.push(await measureLoad(contender, asked, asked.requestOf(operation), comparison));
    }
  }
  const row = (unit: string, digits: number, figure: (figures: LoadFigures) => number | null): void =>
    compare(
      `  ${unit}`,
      digits,
      measured.map((own) => median(own.map(figure))),
    );
  console.log(
    [operation, clients === 1 ? "1 client" : `${clients} clients`, remark].filter(Boolean).join(", "),
  );
  row("per second", 0, ({ perSecond }) => perSecond);
  row("median ms", 2, ({ p50Ms }) => p50Ms);
  row("99th percentile ms", 2, ({ p99Ms }) => p99Ms);
  row(`CPU us per request, ${atFollower ? "that follower" : "leader"}`, 0, ({ cpuUsEach }) => cpuUsEach[0]);
  row(
    `CPU us per request, ${atFollower ? "each other member" : "follower"}`,
    0,
    ({ cpuUsEach }) => cpuUsEach[1],
  );
  if (operation !== "read" && operation !== "range")
    row("KiB to disk per request", 2, ({ diskBytesEach }) => diskBytesEach / KIB);
  row("KiB between members per request", 2, ({ wireBytesEach }) => wireBytesEach && wireBytesEach / KIB);
}

/** Null if one of the figures is missing. */
export function median(figures: readonly (number | null)[]): number | null {
  const known = figures.filter((figure) => figure !== null).sort((a, b) => a - b);
  return known.length < figures.length ? null : (known[Math.floor(known.length / 2)] ?? null);
}

export function compare(what: string, digits: number, figures: readonly (number | null)[]): void {
  const [ours, theirs] = figures;
  const cells = figures.map((figure) => figure?.toFixed(digits) ?? "-");
  print(what, cells, ours != null && theirs ? (ours / theirs).toFixed(2) : "");
}

export function print(what: string, cells: readonly string[], ratio: string): void {
  console.log([what.padEnd(58), ...[...cells, ratio].map((cell) => cell.padStart(9))].join(" ").trimEnd());
}
