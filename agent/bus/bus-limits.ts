/** All limits of the bus. Each name ends with its unit. Tests and small boxes override the defaults. */
export interface BusLimits {
  /** The largest body of a datagram, request or response. A larger one fails with `too-large`. */
  readonly bodyBytesMax: number;
  /** Larger bodies are split into parts of this size. */
  readonly fragmentBytes: number;
  /** Fragments pause while a link's socket has this backlog, so that heartbeats can pass between them. */
  readonly fragmentBacklogBytes: number;
  /** The total size of the bodies waiting to be sent in fragments. */
  readonly fragmentQueueBytesMax: number;
  /** Limits on incomplete bodies: the bytes per sender, the total bytes, and the time since the last fragment. */
  readonly assemblyBytesPerSenderMax: number;
  readonly assemblyBytesMax: number;
  readonly assemblyTimeoutMs: number;
  /** The size of a replay window in sequence numbers, and the number of senders that have one. */
  readonly replayWindow: number;
  readonly sendersMax: number;
  /** Datagrams are dropped while a link's socket has a larger backlog than this. */
  readonly linkQueueBytesMax: number;
  /** The largest MQTT packet accepted from a broker or a client. */
  readonly packetBytesMax: number;
  readonly linksMax: number;
  readonly connectTimeoutMs: number;
  /**
   * The MQTT keep-alive. A ping must be answered within half of it, including the time it waits behind the socket's backlog
   * (`linkQueueBytesMax`, 1.7 s at 10 Mbit/s). With a shorter value, a busy link would be mistaken for a dead one.
   */
  readonly keepaliveS: number;
  /** The upper limit for the connect and ping timeouts when they back off; see `LinkTimeouts`. */
  readonly linkTimeoutMsMax: number;
  /** A path counts as silent, and is avoided, after this long without a confirmation. Slow confirmations raise it up to the maximum. */
  readonly silenceMs: number;
  readonly silenceMsMax: number;
  /** Larger datagrams are not duplicated during a detour. Each takes a single route, a proven one if possible. */
  readonly copyBytesMax: number;
  /** The interval at which a silent path is retried. */
  readonly probeMs: number;
  /**
   * The longest delay before a received datagram is confirmed. A confirmation rides on other traffic if possible, so this is longer than
   * the heartbeat interval.
   */
  readonly confirmDelayMs: number;
  readonly reconnectMinMs: number;
  readonly reconnectMaxMs: number;
  /** The longest reconnect delay while no broker is connected, because all traffic is then waiting for the first one. */
  readonly reconnectAloneMaxMs: number;
  /** How long the broker of a node that is down is retried, unless discovery still offers it. */
  readonly deadBrokerRetryMs: number;
  /**
   * The reconnect delay for a broker that has been unreachable for `reconnectLateAfterMs`. Each attempt costs a fraction of a millisecond
   * of CPU, and every link may stay in this state forever.
   */
  readonly reconnectLateMs: number;
  readonly reconnectLateAfterMs: number;
  /** The delay before retrying a URL that led to this node's own broker, or to a broker that is already linked. */
  readonly redundantRetryMs: number;
  /** The minimum interval between reclaiming the session from another agent with this identity, if it is alive and if it has stopped. */
  readonly retakeMs: number;
  readonly retakeAfterEndMs: number;
  /** The size of the peer table, and how long a node that is down stays in it. */
  readonly peersMax: number;
  readonly forgetPeerMs: number;
  /** The minimum interval between presence updates: normally, and when only the commit index has changed. */
  readonly presenceIntervalMs: number;
  readonly presenceCommitIntervalMs: number;
  readonly presenceBytesMax: number;
  /** A link is closed when this many presence messages are unacknowledged. */
  readonly presenceUnackedMax: number;
  /** Limits on pending outgoing requests, on running handlers, and on running handlers per peer. */
  readonly requestsMax: number;
  readonly handlersMax: number;
  readonly handlersPerPeerMax: number;
  /**
   * Limits of the embedded broker. Clients that have not shown a certificate yet have separate connection quotas of the same size. The
   * timeout applies to CONNECT, and the subscription limit is per client.
   */
  readonly brokerConnectionsMax: number;
  readonly brokerConnectionsPerAddressMax: number;
  readonly brokerConnectTimeoutMs: number;
  readonly brokerKeepaliveMaxS: number;
  readonly brokerSubscriptionsMax: number;
  /** The number of retained presence messages, in total and per address. */
  readonly brokerRetainedMax: number;
  readonly brokerRetainedPerAddressMax: number;
  /** The packet rate per address; see `ClientPace`. It is several times the peak rate of Raft. */
  readonly brokerPacketsPerSecondMax: number;
  /** Limits on clients without a certificate from this cluster: their number, their connection time and their packet size. */
  readonly brokerGuestsMax: number;
  readonly brokerGuestMs: number;
  readonly brokerGuestPacketBytesMax: number;
  /** The backlog per client of the embedded broker, the total backlog, and the time a client has to drain its socket. */
  readonly brokerClientQueueBytesMax: number;
  readonly brokerQueueBytesMax: number;
  readonly brokerDrainTimeoutMs: number;
  /** The longest time that `close()` waits for an orderly disconnect. */
  readonly closeTimeoutMs: number;
}

const KIB = 1024;
const MIB = 1024 * KIB;

/** Derives limits from Raft's heartbeat interval. A detour must start before followers time out, by default after six heartbeats. */
export function limitsForHeartbeats(heartbeatMs: number): {
  readonly silenceMs: number;
  readonly silenceMsMax: number;
  readonly probeMs: number;
  readonly confirmDelayMs: number;
} {
  return {
    silenceMs: 3 * heartbeatMs,
    silenceMsMax: 20 * heartbeatMs,
    probeMs: 6 * heartbeatMs,
    confirmDelayMs: 1.4 * heartbeatMs,
  };
}

/** A link must not time out during a silence that Raft would still tolerate, which is twice the longest election timeout. */
export function limitsForElections(
  electionMsMax: number,
): Pick<BusLimits, "linkTimeoutMsMax" | "brokerConnectTimeoutMs"> {
  const timeoutMs = Math.max(5_000, 2 * electionMsMax);
  return { linkTimeoutMsMax: timeoutMs, brokerConnectTimeoutMs: timeoutMs };
}

/** Pings must not cost more than an idle cluster's heartbeats, so a link is pinged once per four of them, and at most every 4 s. */
export function keepaliveSFor(idleHeartbeatMs: number): number {
  return Math.max(DEFAULT_BUS_LIMITS.keepaliveS, Math.round((4 * idleHeartbeatMs) / 1_000));
}

/** TCP probes a connection only after a silence in which MQTT should have pinged. */
export function tcpKeepaliveMs({ keepaliveS }: Pick<BusLimits, "keepaliveS">): number {
  return 2_500 * keepaliveS;
}

export const DEFAULT_BUS_LIMITS: BusLimits = {
  bodyBytesMax: 16 * MIB,
  fragmentBytes: 64 * KIB,
  fragmentBacklogBytes: 256 * KIB,
  fragmentQueueBytesMax: 48 * MIB,
  assemblyBytesPerSenderMax: 32 * MIB,
  assemblyBytesMax: 48 * MIB,
  assemblyTimeoutMs: 10_000,
  replayWindow: 8192,
  sendersMax: 512,
  linkQueueBytesMax: 2 * MIB,
  packetBytesMax: 256 * KIB,
  linksMax: 32,
  connectTimeoutMs: 3_000,
  keepaliveS: 4,
  ...limitsForElections(10_000),
  ...limitsForHeartbeats(150),
  copyBytesMax: 4 * KIB,
  reconnectMinMs: 100,
  reconnectMaxMs: 3_000,
  reconnectAloneMaxMs: 400,
  deadBrokerRetryMs: 120_000,
  reconnectLateMs: 10_000,
  reconnectLateAfterMs: 60_000,
  redundantRetryMs: 60_000,
  retakeMs: 60_000,
  retakeAfterEndMs: 1_000,
  peersMax: 256,
  forgetPeerMs: 3_600_000,
  presenceIntervalMs: 100,
  presenceCommitIntervalMs: 5_000,
  presenceBytesMax: 16 * KIB,
  presenceUnackedMax: 16,
  requestsMax: 4096,
  handlersMax: 1024,
  handlersPerPeerMax: 512,
  brokerConnectionsMax: 128,
  brokerConnectionsPerAddressMax: 32,
  brokerKeepaliveMaxS: 300,
  brokerSubscriptionsMax: 16,
  brokerRetainedMax: 512,
  brokerRetainedPerAddressMax: 64,
  brokerPacketsPerSecondMax: 20_000,
  brokerGuestsMax: 8,
  brokerGuestMs: 10_000,
  brokerGuestPacketBytesMax: 4 * KIB,
  brokerClientQueueBytesMax: 2 * MIB,
  brokerQueueBytesMax: 32 * MIB,
  brokerDrainTimeoutMs: 30_000,
  closeTimeoutMs: 1_000,
};
