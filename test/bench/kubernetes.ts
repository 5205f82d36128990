import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import type { Box, Shop } from "../system/kubernetes/shop.ts";
import { compareMedians, printHead } from "./compare.ts";
import { DATASTORES, onDatastores } from "./datastores.ts";

/**
 * `npm run bench -- kubernetes`: the cost of three boxes with Kubernetes and no pods, by process. The root program is left out, because
 * under systemd it exits when it is idle. The boxes share their programs' pages here, so anonymous and file-backed memory are shown
 * separately. `--addons none` shows what the default add-ons cost the other programs. `--etcd` then measures the same Kubernetes on etcd.
 */
const { values } = parseArgs({
  options: {
    settle: { type: "string", default: "180" },
    seconds: { type: "string", default: "600" },
    addons: { type: "string" },
    etcd: { type: "boolean" },
  },
});
const flags = ["--site-address", "10.77.0.50/24", ...(values.addons ? ["--addons", values.addons] : [])];
const COLUMNS = [
  { title: "MB anonymous", digits: 0 },
  { title: "MB of files", digits: 0 },
  { title: "% of a core", digits: 2 },
  { title: "MB to disk a day", digits: 0 },
];
const DAY_SECONDS = 86_400;
/** USER_HZ. */
const TICKS_A_SECOND = 100;
const PROGRAM =
  /^(?:\S*\/)?(kube[\w-]+|containerd|coredns|etcd) | (agent) --kubernetes|^bash \S*\/(fence)\.sh $|\/(addons)\.mjs /;

interface Usage {
  readonly anonymousMb: number;
  readonly fileMb: number;
  /** Includes reaped children, such as nft. */
  readonly cpuSeconds: number;
  readonly writtenMb: number;
}

const idle = await onDatastores(
  values.etcd ? DATASTORES : DATASTORES.slice(0, 1),
  flags,
  async (shop, { name, program }) => {
    await delay(1_000 * Number(values.settle));
    console.log(`\nKubernetes on ${name}`);
    const boxes = await measure(shop, Number(values.seconds));
    return boxes.map((figures) => figures.get(program) ?? []);
  },
);

if (values.etcd) {
  console.log();
  printHead("The datastore's process, median of the three boxes", DATASTORES);
  for (const [nth, { title, digits }] of COLUMNS.entries())
    compareMedians(`  ${title}`, digits, idle, (figures) => figures[nth] ?? null);
}

/** Prints a table for each box. Resolves with the `COLUMNS` of each program on each box. */
async function measure(
  shop: Shop,
  seconds: number,
): Promise<readonly ReadonlyMap<string, readonly number[]>[]> {
  const entries = async (): Promise<number> => (await shop.boxes[0]?.status())?.raft.commitIndex ?? 0;
  const entriesBefore = await entries();
  const before = shop.boxes.map(usageOf);
  await delay(1_000 * seconds);
  const after = shop.boxes.map(usageOf);
  const boxes: ReadonlyMap<string, readonly number[]>[] = [];
  for (const [nth, box] of shop.boxes.entries()) {
    const rows = [...(after[nth] ?? [])].map(([name, now]) => {
      const { cpuSeconds = 0, writtenMb = 0 } = before[nth]?.get(name) ?? {};
      const cpu = (100 * (now.cpuSeconds - cpuSeconds)) / seconds;
      return {
        name,
        figures: [now.anonymousMb, now.fileMb, cpu, ((now.writtenMb - writtenMb) * DAY_SECONDS) / seconds],
      };
    });
    boxes.push(new Map(rows.map(({ name, figures }) => [name, figures])));
    const sums = COLUMNS.map((_, column) =>
      rows.reduce((sum, { figures }) => sum + (figures[column] ?? 0), 0),
    );
    console.log(
      `\n${rowOf(
        `${box.name}, ${(await box.status()).raft.role}`,
        COLUMNS.map(({ title }) => title),
      )}`,
    );
    for (const { name, figures } of [...rows, { name: "all", figures: sums }])
      console.log(
        rowOf(
          name,
          figures.map((figure, column) => figure.toFixed(COLUMNS[column]?.digits)),
        ),
      );
  }
  console.log(`\nCluster writes per second: ${(((await entries()) - entriesBefore) / seconds).toFixed(2)}`);
  return boxes;
}

function rowOf(name: string, cells: readonly string[]): string {
  return name.padEnd(26) + cells.map((cell) => cell.padStart(18)).join("");
}

function usageOf(box: Box): ReadonlyMap<string, Usage> {
  const usage = new Map<string, Usage>();
  for (const pid of processesOf(box)) {
    const read = (file: string): string => readFileSync(`/proc/${pid}/${file}`, "latin1");
    const command = read("cmdline").replaceAll("\0", " ");
    const [, program, agent, fence, addons] = PROGRAM.exec(command) ?? [];
    const name = program ?? fence ?? addons ?? (command.startsWith(process.execPath) ? agent : undefined);
    if (name === undefined) continue;
    const figure = (file: string, key: string): number =>
      Number(new RegExp(`^${key}:\\s*(\\d+)`, "m").exec(read(file))?.[1]);
    // utime, stime, cutime and cstime of proc(5).
    const ticks = read("stat").split(") ")[1]?.split(" ").slice(11, 15) ?? [];
    // The fence runs as three processes of one program.
    const { anonymousMb = 0, fileMb = 0, cpuSeconds = 0, writtenMb = 0 } = usage.get(name) ?? {};
    usage.set(name, {
      anonymousMb: anonymousMb + (figure("status", "RssAnon") * 1_024) / 1e6,
      fileMb: Math.max(fileMb, (figure("status", "RssFile") * 1_024) / 1e6),
      cpuSeconds: cpuSeconds + ticks.reduce((sum, each) => sum + Number(each), 0) / TICKS_A_SECOND,
      writtenMb: writtenMb + figure("io", "write_bytes") / 1e6,
    });
  }
  return usage;
}

function processesOf({ namespace }: Box): readonly string[] {
  const root =
    ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].map((path) => join(path, namespace)).find(existsSync) ?? "";
  return readdirSync(root, { recursive: true, encoding: "utf8" })
    .filter((path) => path.endsWith("cgroup.procs"))
    .flatMap((path) => readFileSync(join(root, path), "latin1").split("\n").filter(Boolean));
}
