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

/** Measures the contenders in turn, round after round, so that a busy moment harms them alike. Resolves with the rounds of each. */
export async function takeTurns<Target, Figures>(
  contenders: readonly Target[],
  rounds: number,
  measure: (contender: Target) => Promise<Figures>,
): Promise<readonly (readonly Figures[])[]> {
  const measured = contenders.map((): Figures[] => []);
  for (let round = 0; round < rounds; round++)
    for (const [nth, contender] of contenders.entries()) measured[nth]?.push(await measure(contender));
  return measured;
}

/** Warms up Node's JIT compiler, because these programs run for years in production. */
export async function warmUp(
  contenders: readonly LoadTarget[],
  operation: Operation,
  seconds: number,
): Promise<void> {
  for (const clients of CLIENTS)
    await measureRounds(contenders, { operation, clients, rounds: 1, seconds: seconds / CLIENTS.length });
}

function measureRounds<Target extends LoadTarget>(
  contenders: readonly Target[],
  comparison: Comparison<Target>,
): Promise<readonly (readonly LoadFigures[])[]> {
  const { operation, rounds, prepare, atFollower } = comparison;
  return takeTurns(contenders, rounds, async (contender) => {
    await prepare?.(contender);
    const leader = await contender.untilLed();
    const asked = (atFollower && contender.members.find((member) => member !== leader)) || leader;
    return measureLoad(contender, asked, asked.requestOf(operation), comparison);
  });
}

/** Loads the leader of each contender in turn. Every figure is the median of its rounds. */
export async function compareLoad<Target extends LoadTarget>(
  contenders: readonly Target[],
  comparison: Comparison<Target>,
): Promise<void> {
  const { operation, remark = "", clients, rate, atFollower } = comparison;
  const measured = await measureRounds(contenders, comparison);
  const row = (unit: string, digits: number, figure: (figures: LoadFigures) => number | null): void =>
    compareMedians(`  ${unit}`, digits, measured, figure);
  const load = rate ? `${rate} a second at random times` : clients === 1 ? "1 client" : `${clients} clients`;
  console.log([operation, load, atFollower && "at a follower", remark].filter(Boolean).join(", "));
  row("per second", 0, ({ perSecond }) => perSecond);
  row("median ms", 2, ({ p50Ms }) => p50Ms);
  row("99th percentile ms", 2, ({ p99Ms }) => p99Ms);
  row("CPU us per request, all members", 0, ({ cpuUsEach }) => cpuUsEach);
  row(
    `CPU us per request, ${atFollower ? "that follower" : "leader"}`,
    0,
    ({ askedCpuUsEach }) => askedCpuUsEach,
  );
  if (operation !== "read" && operation !== "range")
    compare("  KiB to disk per request, mean", 2, measured.map(diskKibEach));
  row("KiB between members per request", 2, ({ wireBytesEach }) => wireBytesEach && wireBytesEach / KIB);
}

/** The mean, because a median would hide the rare rounds with a checkpoint or a snapshot. */
function diskKibEach(rounds: readonly LoadFigures[]): number {
  return rounds.reduce((sum, { diskBytesEach }) => sum + diskBytesEach, 0) / rounds.length / KIB;
}

/** Null if one of the figures is missing. */
export function median(figures: readonly (number | null)[]): number | null {
  const known = figures.filter((figure) => figure !== null).sort((a, b) => a - b);
  return known.length < figures.length ? null : (known[Math.floor(known.length / 2)] ?? null);
}

/** Prints the median of each contender's rounds. */
export function compareMedians<Figures>(
  what: string,
  digits: number,
  measured: readonly (readonly Figures[])[],
  figure: (figures: Figures) => number | null,
): void {
  compare(
    what,
    digits,
    measured.map((own) => median(own.map(figure))),
  );
}

/** Prints a figure for each contender. Each figure but the first is followed by the ratio of the first to it. */
export function compare(what: string, digits: number, figures: readonly (number | null)[]): void {
  const [ours = null, ...others] = figures;
  const cellOf = (figure: number | null): string => figure?.toFixed(digits) ?? "-";
  const ratioTo = (theirs: number | null): string =>
    ours !== null && theirs ? (ours / theirs).toFixed(2) : "";
  print(what, [cellOf(ours), ...others.flatMap((theirs) => [cellOf(theirs), ratioTo(theirs)])]);
}

/** Prints the head of the columns that `compare` fills. */
export function printHead(title: string, contenders: readonly { readonly name: string }[]): void {
  print(
    title,
    contenders.flatMap(({ name }, nth) => (nth === 0 ? [name] : [name, "ratio"])),
  );
}

export function print(what: string, cells: readonly string[]): void {
  console.log([what.padEnd(58), ...cells.map((cell) => cell.padStart(9))].join(" ").trimEnd());
}
