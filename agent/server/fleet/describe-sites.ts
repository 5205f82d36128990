/** A message names at most this many sites. */
export const NAMES_MAX = 10;

export function describeSites(sites: readonly string[]): string {
  return `${sites.slice(0, NAMES_MAX).join(", ")}${sites.length > NAMES_MAX ? ", …" : ""}`;
}
