const KIB = 1024;
const MIB = 1024 * KIB;

/** All limits of the bus. The name of a size or a duration includes its unit. Tests and small boxes override the defaults. */
export const DEFAULT_BUS_LIMITS = {
  /** The largest body of a datagram, request or response. A larger one fails with `too-large`. */
  bodyBytesMax: 16 * MIB,
  /** Larger bodies are split into parts of this size. */
  fragmentBytes: 64 * KIB,
  /** No fragments are sent while a link's socket has at least this backlog, so that heartbeats do not queue behind a large body. */
  fragmentBacklogBytes: 256 * KIB,
  /** The maximum total size of the bodies that are waiting to be sent in fragments. */
  fragmentQueueBytesMax: 48 * MIB,
  /** Limits on the reassembly of fragmented bodies: the buffered bytes per sender and in total, and the wait for the next fragment. */
  assemblyBytesPerSenderMax: 32 * MIB,
  assemblyBytesMax: 48 * MIB,
  assemblyTimeoutMs: 10_000,
  /** How many sequence numbers a replay window covers. */
  replayWindow: 8192,
  /** The maximum number of senders that are tracked, each with its own replay window. */
  sendersMax: 512,
  /** Datagrams are dropped while a link's socket has a larger backlog than this. */
  linkQueueBytesMax: 2 * MIB,
  /** The largest MQTT packet accepted from a broker or a client. */
  packetBytesMax: 256 * KIB,
  linksMax: 32,
  connectTimeoutMs: 3_000,
  /**
   * The MQTT keep-alive interval. A ping must be answered within half of it, but may first wait behind the socket's backlog. A full backlog
   * (`linkQueueBytesMax`) takes 1.7 s at 10 Mbit/s, so with a shorter interval a busy link would be mistaken for a dead one.
   */
  keepaliveS: 4,
  ...limitsForElections(10_000),
  ...limitsForHeartbeats(150),
  /** While the shortest route is unresponsive, datagrams up to this size are copied to several routes. Larger ones use only one route. */
  copyBytesMax: 4 * KIB,
  reconnectMinMs: 100,
  reconnectMaxMs: 3_000,
  /** The longest reconnect delay while no broker is connected. It is short, because nothing can be sent until a link is up. */
  reconnectAloneMaxMs: 400,
  /** How long to keep reconnecting to the broker of a node that is down. There is no limit while discovery still reports that broker. */
  deadBrokerRetryMs: 120_000,
  /**
   * The reconnect delay for a broker that has been unreachable for `reconnectLateAfterMs`. The delay is long because every link may keep
   * retrying forever, and each attempt costs a fraction of a millisecond of CPU.
   */
  reconnectLateMs: 10_000,
  reconnectLateAfterMs: 60_000,
  /** The delay before retrying a URL that led to this node's own broker, or to a broker that is already linked. */
  redundantRetryMs: 60_000,
  /** The minimum interval at which this node takes a newer epoch to reclaim its identity from a duplicate agent that is still running. */
  retakeMs: 60_000,
  /** Replaces `retakeMs` once the duplicate agent has stopped. */
  retakeAfterEndMs: 1_000,
  /** The maximum number of nodes in the peer table. */
  peersMax: 256,
  /** How long a node that is down stays in the peer table. */
  forgetPeerMs: 3_600_000,
  /** The minimum interval between presence updates. */
  presenceIntervalMs: 100,
  /** Replaces `presenceIntervalMs` for events that an attacker could cause repeatedly. */
  presenceSlowIntervalMs: 5_000,
  presenceBytesMax: 16 * KIB,
  /** A link is closed when more presence messages and subscriptions than this are unacknowledged. */
  linkUnackedMax: 16,
  /** The maximum number of outgoing requests that are waiting for a response. */
  requestsMax: 4096,
  /** The maximum number of incoming requests that are handled at once, in total and per peer. */
  handlersMax: 1024,
  handlersPerPeerMax: 512,
  /**
   * Limits of the embedded broker. Clients that have not shown a certificate yet have separate connection quotas of the same size. The
   * subscription limit is per client.
   */
  brokerConnectionsMax: 128,
  brokerConnectionsPerAddressMax: 32,
  brokerKeepaliveMaxS: 300,
  brokerSubscriptionsMax: 16,
  /** The number of retained presence messages, in total and per address. */
  brokerRetainedMax: 512,
  brokerRetainedPerAddressMax: 64,
  /** The packet rate per address; see `ClientLimiter`. It is several times the peak rate of Raft. */
  brokerPacketsPerSecondMax: 20_000,
  /** Limits on guests, which are clients without a certificate from this cluster: how many, how long each may stay, and the packet size. */
  brokerGuestsMax: 8,
  brokerGuestMs: 10_000,
  brokerGuestPacketBytesMax: 4 * KIB,
  /** Limits on the embedded broker's send queues: the bytes per client and in total, and how long a client may take to drain its queue. */
  brokerClientQueueBytesMax: 2 * MIB,
  brokerQueueBytesMax: 32 * MIB,
  brokerDrainTimeoutMs: 30_000,
};

export type BusLimits = Readonly<typeof DEFAULT_BUS_LIMITS>;

/**
 * Derives the timeouts of `PathHealth` from Raft's heartbeat interval. They must move traffic off a dead path (a route through one broker)
 * before followers time out, which takes six heartbeats by default.
 */
export function limitsForHeartbeats(heartbeatMs: number) {
  return {
    /** A path becomes "silent" and is avoided after `silenceMs` without a confirmation. A slow path gets longer, up to `silenceMsMax`. */
    silenceMs: 3 * heartbeatMs,
    silenceMsMax: 20 * heartbeatMs,
    /** The interval at which a silent path is retried. */
    probeMs: 6 * heartbeatMs,
    /** The longest wait before confirming a datagram. It exceeds the heartbeat interval, so Raft traffic can carry the confirmation. */
    confirmDelayMs: 1.4 * heartbeatMs,
  };
}

/** Derives link timeouts from Raft's longest election timeout. Raft tolerates silence for twice that time, so links must do the same. */
export function limitsForElections(electionMsMax: number) {
  const timeoutMs = Math.max(5_000, 2 * electionMsMax);
  return {
    /** The upper limit for the connect and ping timeouts when they back off; see `limitsAfterFailure`. */
    linkTimeoutMsMax: timeoutMs,
    /** How long the embedded broker waits for a new client's CONNECT packet. */
    brokerConnectTimeoutMs: timeoutMs,
  };
}

/** Returns the MQTT keep-alive: four idle heartbeat intervals, but at least 4 s, so that pings cost no more than idle heartbeats. */
export function keepaliveSFor(idleHeartbeatMs: number): number {
  return Math.max(DEFAULT_BUS_LIMITS.keepaliveS, Math.round((4 * idleHeartbeatMs) / 1_000));
}

/** TCP's keep-alive is 2.5 times MQTT's, so that TCP sends probes only if the MQTT pings have stopped. */
export function tcpKeepaliveMs({ keepaliveS }: Pick<BusLimits, "keepaliveS">): number {
  return 2_500 * keepaliveS;
}

/** If a timer fires only after this multiple of its delay, then this process itself is running slowly. */
const LATE_FACTOR = 1.25;

/**
 * Returns the limits for a link's next connection after a failure. Timeouts start short, so that a dead box or a cut cable is noticed
 * quickly. But a box that is starved of CPU would never connect in time, so the timeouts double on expiry, like TCP's (RFC 6298, 5.5).
 *
 * Even a slow box accepts TCP connections, because its kernel does that. So if TCP cannot connect, the box is down and the timeouts are
 * reset, unless a late timer shows that this process is the slow one.
 */
export function limitsAfterFailure(
  configured: BusLimits,
  current: BusLimits,
  { wasAccepted, lastedMs }: { readonly wasAccepted: boolean; readonly lastedMs: number },
): BusLimits {
  const hasTimedOut = lastedMs >= current.connectTimeoutMs * (wasAccepted ? 1 : LATE_FACTOR);
  if (hasTimedOut) return withLinkTimeout(configured, 2 * current.connectTimeoutMs);
  return wasAccepted ? current : configured;
}

/** Returns limits with the connect timeout raised to `wantedMs` and a matching keep-alive, or `configured` itself if nothing is raised. */
export function withLinkTimeout(configured: BusLimits, wantedMs: number): BusLimits {
  const connectTimeoutMs = Math.min(wantedMs, configured.linkTimeoutMsMax);
  if (connectTimeoutMs <= configured.connectTimeoutMs) return configured;
  // A ping must be answered within half of the keep-alive.
  const neededS = Math.min(Math.ceil((2 * connectTimeoutMs) / 1_000), configured.brokerKeepaliveMaxS);
  return { ...configured, connectTimeoutMs, keepaliveS: Math.max(configured.keepaliveS, neededS) };
}
