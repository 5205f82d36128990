import type { SoftwareReport } from "./report-format.ts";

/** Returns a list such as `menu 31; trivet 0.3, 0.4`. */
export function describeSoftware(software: SoftwareReport["software"]): string {
  return Object.entries(software)
    .map(([name, versions]) => `${name} ${versions}`)
    .join("; ");
}

/** Returns a list such as `till-1 2027-01-04, till-2 2026-12-28`. */
export function describePatches(patchedAt: NonNullable<SoftwareReport["patchedAt"]>): string {
  return Object.entries(patchedAt)
    .map(([box, unixS]) => `${box} ${new Date(1_000 * unixS).toJSON()?.slice(0, 10) ?? "-"}`)
    .join(", ");
}
