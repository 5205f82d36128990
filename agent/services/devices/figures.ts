import { VERSION } from "../../platform/version.ts";

/** How often subscribers get the figures. Mosquitto's default is the same. */
export const FIGURES_MS = 10_000;

/** What one box has received from its clients and sent to them since it started. */
export class Traffic {
  readonly bytes = { received: 0, sent: 0 };
  readonly packets = { received: 0, sent: 0 };
  readonly published = { received: 0, sent: 0 };
  /** The messages that a client was too slow for (QoS 0), or that were trimmed unread. */
  readonly missed = { slow: 0, trimmed: 0 };
}

/** Returns the `$SYS` topics that most brokers have, each with its payload. They have Mosquitto's names and formats. */
export function listFigures(
  { bytes, packets, published, missed }: Traffic,
  { clients, subscriptions, uptimeMs }: Record<"clients" | "subscriptions" | "uptimeMs", number>,
): readonly (readonly [topic: string, payload: string])[] {
  const figures = {
    version: `trivet version ${VERSION}`,
    uptime: `${Math.floor(uptimeMs / 1_000)} seconds`,
    "clients/connected": clients,
    "subscriptions/count": subscriptions,
    "bytes/received": bytes.received,
    "bytes/sent": bytes.sent,
    "messages/received": packets.received,
    "messages/sent": packets.sent,
    "publish/messages/received": published.received,
    "publish/messages/sent": published.sent,
    "publish/messages/dropped": missed.slow + missed.trimmed,
  };
  return Object.entries(figures).map(([name, value]) => [`$SYS/broker/${name}`, `${value}`]);
}
