import type { Bus } from "../../core/bus/bus.ts";
import { lenientList, object, text, uint } from "../../platform/encoding/codec.ts";
import { unlessInvalid } from "../../platform/trivet-error.ts";

/** The name of the devices' broker in a node's presence. It is also the kind of the datagrams between such brokers. */
export const DEVICES = "devices";

/** What a box announces while it serves devices. */
export interface BrokerPresence {
  /** See `WillHolder.broker`. */
  readonly id: string;
  /** The Unix time of the broker's start, in milliseconds. */
  readonly startedMs: number;
  /** See `Quotas.problems`. */
  readonly problems: readonly string[];
  /** See `ForbiddenTopics.problems`. */
  readonly forbidden: readonly string[];
}

const PRESENCE = object<BrokerPresence>({
  id: text,
  startedMs: uint,
  problems: lenientList(text),
  forbidden: lenientList(text),
});

/** Returns the brokers that run on the cluster's other boxes, by node id. */
export function findBrokers(
  bus: Pick<Bus, "peers">,
  clusterId: string | null,
): ReadonlyMap<string, BrokerPresence> {
  const brokers = new Map<string, BrokerPresence>();
  for (const [nodeId, { up, presence }] of bus.peers()) {
    const found = up && presence?.clusterId === clusterId && presence.extra?.[DEVICES];
    const broker = found ? unlessInvalid(() => PRESENCE.read(found)) : null;
    if (broker !== null) brokers.set(nodeId, broker);
  }
  return brokers;
}
