/** Topic filters, as in section 4.7 of MQTT 3.1.1 and 5. */

/** True if non-empty [MQTT-4.7.3-1], with `#` only as the last level [MQTT-4.7.1-2] and `+` only as a whole level [MQTT-4.7.1-3]. */
export function isTopicFilter(filter: string): boolean {
  const isValid = (level: string, nth: number, all: readonly string[]): boolean =>
    level === "+" || (level === "#" && nth === all.length - 1) || !/[+#\0]/.test(level);
  return filter !== "" && filter.split("/").every(isValid);
}

export function matchesTopic(filter: string, topic: string): boolean {
  // A filter that starts with a wildcard does not match a topic that starts with `$` [MQTT-4.7.2-1].
  if (topic.startsWith("$") && !filter.startsWith("$")) return false;
  const wanted = filter.split("/");
  const levels = topic.split("/");
  for (const [nth, level] of wanted.entries()) {
    if (level === "#") return true;
    if (nth >= levels.length || (level !== "+" && level !== levels[nth])) return false;
  }
  return wanted.length === levels.length;
}
