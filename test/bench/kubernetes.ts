import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { type Box, Shop } from "../system/kubernetes/shop.ts";

/**
 * `npm run bench -- kubernetes`: the cost of three boxes with Kubernetes and no pods, by process. The root program is left out, because
 * under systemd it exits when it is idle. The boxes share their programs' pages here, so anonymous and file-backed memory are shown
 * separately. `--addons none` shows what the default add-ons cost the other programs.
 */
const { values } = parseArgs({
  options: {
    settle: { type: "string", default: "180" },
    seconds: { type: "string", default: "600" },
    addons: { type: "string" },
  },
});
const DAY_SECONDS = 86_400;
/** USER_HZ. */
const TICKS_A_SECOND = 100;
const PROGRAM =
  /^(?:\S*\/)?(kube[\w-]+|containerd|coredns) | (agent) --kubernetes|^bash \S*\/(fence)\.sh $|\/(addons)\.mjs /;

interface Usage {
  readonly anonymousMb: number;
  readonly fileMb: number;
  /** Includes reaped children, such as nft. */
  readonly cpuSeconds: number;
  readonly writtenMb: number;
}

const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
try {
  const startMs = performance.now();
  for (const box of shop.boxes)
    box.boot("--site-address", "10.77.0.50/24", ...(values.addons ? ["--addons", values.addons] : []));
  await shop.boxes[0]?.untilHealthy(3);
  console.log(
    `From the first boot to three ready nodes: ${((performance.now() - startMs) / 1_000).toFixed(1)} s`,
  );
  await delay(1_000 * Number(values.settle));
  await measure(Number(values.seconds));
} finally {
  await shop.close();
}

async function measure(seconds: number): Promise<void> {
  const entries = async (): Promise<number> => (await shop.boxes[0]?.status())?.raft.commitIndex ?? 0;
  const entriesBefore = await entries();
  const before = shop.boxes.map(usageOf);
  await delay(1_000 * seconds);
  const after = shop.boxes.map(usageOf);
  for (const [nth, box] of shop.boxes.entries()) {
    const rows = [...(after[nth] ?? [])].map(([name, now]) => {
      const { cpuSeconds = 0, writtenMb = 0 } = before[nth]?.get(name) ?? {};
      const cpu = (100 * (now.cpuSeconds - cpuSeconds)) / seconds;
      return {
        name,
        figures: [now.anonymousMb, now.fileMb, cpu, ((now.writtenMb - writtenMb) * DAY_SECONDS) / seconds],
      };
    });
    const sums = [0, 1, 2, 3].map((column) =>
      rows.reduce((sum, { figures }) => sum + (figures[column] ?? 0), 0),
    );
    console.log(
      `\n${rowOf(`${box.name}, ${(await box.status()).raft.role}`, ["MB anonymous", "MB of files", "% of a core", "MB to disk a day"])}`,
    );
    for (const { name, figures } of [...rows, { name: "all", figures: sums }])
      console.log(
        rowOf(
          name,
          figures.map((figure, column) => figure.toFixed(column === 2 ? 2 : 0)),
        ),
      );
  }
  console.log(`\nCluster writes per second: ${(((await entries()) - entriesBefore) / seconds).toFixed(2)}`);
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
