import { readFileSync } from "node:fs";
import type { Measures } from "../core/placement/measure/measures.ts";
import type { MetricsText } from "../platform/text/metrics-text.ts";

/** Adds what the agent has measured of its box's hardware. A figure that the box does not have is left out. */
export function addBoxMetrics(text: MetricsText, measures: Measures): void {
  const { cpuLeft, unthrottled, memoryBytes, celsius, syncMs, lifeLeftPercent } = measures;
  text.gauge("trivet_box_cpu_free_ratio", "Share of all cores that other programs leave unused.", cpuLeft);
  text.gauge(
    "trivet_box_cpu_unthrottled_ratio",
    "Share of the time in which neither heat nor low voltage has slowed the CPU.",
    unthrottled,
  );
  text.gauge("trivet_box_memory_available_bytes", "Memory that is available without swapping.", memoryBytes);
  text.gauge("trivet_box_temperature_celsius", "Temperature of the CPU.", celsius);
  text.gauge(
    "trivet_box_disk_sync_seconds",
    "95th percentile of a small write with fdatasync.",
    syncMs && syncMs / 1_000,
  );
  text.gauge(
    "trivet_box_disk_life_left_ratio",
    "Remaining life of an eMMC, by its own estimate.",
    lifeLeftPercent && lifeLeftPercent / 100,
  );
  text.counter(
    "trivet_box_written_bytes_total",
    "Bytes written to all disks since the boot. An SD card does not report its wear, so this is the best sign of it.",
    readWrittenBytes(),
  );
}

function readWrittenBytes(): number | null {
  if (process.platform !== "linux") return null;
  const [, kib] = /^pgpgout (\d+)$/m.exec(readFileSync("/proc/vmstat", "latin1")) ?? [];
  return kib === undefined ? null : 1024 * Number(kib);
}
