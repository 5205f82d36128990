/** The page's server, as the subject of a sentence. */
export const COLLECTOR = "The collector";

/** The class that colours a site's health, the state of its documents, or its stage in a rollout. */
export function toneOf(word: string): "good" | "fair" | "bad" | "idle" | "away" {
  if (word === "unchanged") return "idle";
  if (word === "offline") return "away";
  if (["ok", "applied", "up to date", "good"].includes(word)) return "good";
  return ["no quorum", "no writes", "no collector", "hijacked", "failed", "refused"].includes(word)
    ? "bad"
    : "fair";
}

export function formatCount(count: number): string {
  return count.toLocaleString("en");
}

export function formatSites(count: number): string {
  return `${formatCount(count)} ${count === 1 ? "site" : "sites"}`;
}

export function formatAge(sinceMs: number): string {
  const ms = Date.now() - sinceMs;
  return ms < 30_000 ? "just now" : `${formatSpan(ms)} ago`;
}

export function formatSpan(ms: number): string {
  const minutes = Math.max(1, Math.round(ms / 60_000));
  if (minutes < 120) return `${minutes} min`;
  return minutes < 2_880 ? `${Math.round(minutes / 60)} h` : `${Math.round(minutes / 1_440)} days`;
}
