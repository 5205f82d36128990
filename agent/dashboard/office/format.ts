/** The class that colours a site's health, or the state of its documents. */
export function toneOf(word: string): "good" | "fair" | "bad" {
  if (["ok", "applied", "up to date"].includes(word)) return "good";
  return ["no quorum", "no writes", "no collector", "hijacked", "failed", "refused"].includes(word)
    ? "bad"
    : "fair";
}

export function formatCount(count: number): string {
  return count.toLocaleString("en");
}

export function formatAge(sinceMs: number): string {
  const minutes = Math.max(0, Math.round((Date.now() - sinceMs) / 60_000));
  if (minutes === 0) return "just now";
  if (minutes < 120) return `${minutes} min ago`;
  return minutes < 2_880 ? `${Math.round(minutes / 60)} h ago` : `${Math.round(minutes / 1_440)} days ago`;
}
