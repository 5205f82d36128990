import { battery } from "systeminformation/battery";
import { cpu } from "systeminformation/cpu";
import { cpuTemperature } from "systeminformation/cpu-temperature";
import { fsSize } from "systeminformation/fs-size";
import { mem } from "systeminformation/mem";
import { system } from "systeminformation/system";
import { systemFilesAt } from "../../../platform/files/system-files.ts";
import { type HardwarePart, readBoardName } from "./hardware.ts";

/** The program `hardware.mjs`. It prints one line for each part that its arguments name. The line is empty if nothing is known. */

const gib = (bytes: number): string => `${(bytes / 1024 ** 3).toFixed(1)} GiB`;

const DESCRIBE: Readonly<Record<HardwarePart, () => Promise<string>>> = {
  async model() {
    const board = await readBoardName(systemFilesAt(""));
    if (board !== null) return board;
    const { manufacturer, model, version } = await system();
    return [manufacturer, model, version].filter(Boolean).join(", ");
  },
  async cpu() {
    const { manufacturer, brand, cores } = await cpu();
    return brand && `${cores} x ${manufacturer} ${brand}`;
  },
  async memory() {
    const { total, available } = await mem();
    return `${gib(available)} of ${gib(total)} available`;
  },
  async temperature() {
    const { main } = await cpuTemperature();
    return main === null ? "" : `${main} °C`;
  },
  async battery() {
    return (await battery())
      .map(({ percent, isCharging }) => `${Math.round(percent ?? 0)} %${isCharging ? ", charging" : ""}`)
      .join("; ");
  },
  async storage() {
    // Every running container has an overlay, which would repeat the figures of its disk.
    return (await fsSize())
      .filter(({ type, mount }) => type !== "overlay" || mount === "/")
      .map(({ mount, type, available, size }) => `${mount} (${type}): ${gib(available)} of ${gib(size)} free`)
      .join("; ");
  },
};

for (const part of process.argv.slice(2) as HardwarePart[]) {
  // The library rejects if a program that it needs is missing.
  const text = await DESCRIBE[part]().catch(() => "");
  process.stdout.write(`${text.replaceAll(/\s+/g, " ")}\n`);
}
