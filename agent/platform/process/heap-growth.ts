import { setFlagsFromString } from "node:v8";

/** Sets how far the heap may grow between full garbage collections. Null restores V8's own choice, which keeps an idle agent small. */
export function setHeapGrowth(percent: number | null): void {
  setFlagsFromString(`--heap-growing-percent=${percent ?? 0}`);
}
