import { once } from "node:events";
import { connect, type Socket } from "node:net";
import type { Bus } from "../../../core/bus/bus.ts";
import type { RemoteAccess } from "../../../core/config/settings.ts";
import { findReachable, matchNodes, type NamedNode } from "../../../core/membership/find-node.ts";
import { includesRole, type TokenRole } from "../../../core/security/access-tokens.ts";
import type { Context } from "../../../platform/async/context.ts";
import type { Scope } from "../../../platform/async/scope.ts";
import { Waiters } from "../../../platform/async/waiters.ts";
import { RateLimiter } from "../../../platform/limits/rate-limiter.ts";
import { TokenBucket } from "../../../platform/limits/token-bucket.ts";
import { REJECTED_LOGIN } from "../../../platform/logger.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import { idOfKey } from "../../../protocol/keys/signature.ts";
import {
  FRAME,
  type Frame,
  HELLO,
  type Hello,
  readMessage,
  secure,
  splice,
  type TunnelService,
  WELCOME,
  writeMessage,
} from "../../../protocol/tunnel/frames.ts";
import { type Grant, openGrant } from "../../../protocol/tunnel/grant.ts";
import { CLOSED, ReliableStream, type Segment } from "../../../protocol/tunnel/reliable-stream.ts";
import type { Revocations } from "./revocations.ts";

/** The kinds of the datagrams that carry frames between the box that holds the uplink and the other boxes. */
const INBOUND = "tunnel/in";
const OUTBOUND = "tunnel/out";
/** The number of open tunnels. The last few are reserved for admins, so that other operators cannot lock them out. */
export const TUNNELS_MAX = { admin: 32, others: 24 };
/**
 * The broker can start handshakes at will, so they have limits of their own. A dropped attempt is repeated by its sender.
 * When all places are taken, a handshake that is older than `slowMs` gives up its place.
 */
const HANDSHAKES = { countMax: 16, timeoutMs: 30_000, slowMs: 3_000, burst: 32, intervalMs: 200 };
/** Each tunnel writes to the audit trail, which shares the stream with the sales. Only an admin may open them faster than this. */
export const OPENINGS = { burst: 100, intervalMs: 5_000 };
export const IDLE_MS = 15 * 60_000;
const CHECK_MS = 1_000;
/** The rate limit does not delay this much traffic after a pause, so that typing stays responsive. */
const BURST_MS = 100;
/** How long a stopping agent waits for its last responses to be acknowledged, such as that to `trivet node leave`. */
const STOP_MS = 8_000;
const SSH = { host: "127.0.0.1", port: 22, noDelay: true };
const NEEDED_ROLES: Readonly<Record<TunnelService, TokenRole>> = {
  api: "monitor",
  kubernetes: "reader",
  ssh: "admin",
};

/** A person who has opened a tunnel. */
export interface Operator {
  /** The name in audit logs, such as `grant:ana`. */
  readonly who: string;
  readonly role: TokenRole;
  /** The id of the person's grant. */
  readonly grant: string;
}

export interface TunnelOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly nodeId: string;
  readonly nodeName: string;
  readonly bus: Pick<Bus, "peers" | "send" | "onDatagram">;
  /** Returns the current value of the `tunnel-rate` setting. */
  readonly tunnelBytesPerS: () => number;
  /** Serves the HTTP API on `socket`, with the operator's role. */
  readonly serveApi: (socket: Socket, operator: Operator) => void;
  /** Connects to this box's Kubernetes API server in the operator's name. The credentials stay on this box. */
  readonly connectKubernetes: (operator: Operator) => Promise<Socket>;
}

interface TunnelSite {
  readonly revocations: Revocations;
  /** Returns null until the site's credentials are loaded. */
  enrolment(): Enrolment | null;
  remoteAccess(): RemoteAccess;
  /** Sends a frame to the broker. Returns false if this box is not connected to it. */
  publish(frame: Uint8Array): boolean;
}

interface Tunnel {
  readonly stream: ReliableStream;
  readonly scope: Scope;
  readonly startedMs: number;
  /** Null during the handshake. */
  socket: Socket | null;
}

/** The site's end of the tunnels (see `protocol/tunnel/frames.ts`). It decides who may connect to what, and relays frames between boxes. */
export class TunnelServer {
  readonly #options: TunnelOptions;
  readonly #site: TunnelSite;
  readonly #scope: Scope;
  readonly #tunnels = new Map<string, Tunnel>();
  readonly #handshakes: RateLimiter;
  readonly #openings: RateLimiter;
  readonly #closings: Waiters;
  /** The id of the box that last relayed a frame to this one. */
  #relay: string | null = null;
  /** Counts the uplink's time in milliseconds, not bytes, because the rate limit can change. */
  readonly #uplinkTime: TokenBucket;

  constructor(options: TunnelOptions, site: TunnelSite) {
    const { scope, clock, bus } = options;
    this.#options = options;
    this.#site = site;
    this.#scope = scope.child();
    this.#handshakes = new RateLimiter(clock, HANDSHAKES);
    this.#openings = new RateLimiter(clock, OPENINGS);
    this.#uplinkTime = new TokenBucket(clock, { burst: BURST_MS, intervalMs: 1 });
    this.#closings = new Waiters(clock);
    this.#scope.defer(bus.onDatagram(OUTBOUND, (_from, body) => site.publish(body)));
    this.#scope.defer(
      bus.onDatagram(INBOUND, (from, body) => {
        const frame = FRAME.tryDecode(body);
        this.#relay = from;
        if (frame !== null) this.#receive(frame);
      }),
    );
    scope.defer(() => this.#finish());
  }

  /** Takes a message from the broker. Unless `mayOpen` is set, it ignores attempts to open a tunnel, which the operator repeats. */
  onMessage(message: Uint8Array, mayOpen: boolean): void {
    const frame = FRAME.tryDecode(message);
    if (frame === null || (isOpening(frame) && !mayOpen)) return;
    const { nodeId, bus } = this.#options;
    const [box, ...others] = frame.node === null ? [] : matchNodes(frame.node, this.#boxes);
    // Unless the name picks one box, this one takes the tunnel, and tells the operator what is wrong.
    if (box === undefined || others.length > 0 || box.nodeId === nodeId) this.#receive(frame);
    else bus.send(box.nodeId, INBOUND, message);
  }

  /** The boxes that accept tunnels. */
  get #boxes(): readonly NamedNode[] {
    const { nodeId, nodeName, bus } = this.#options;
    const others = [...bus.peers().values()].flatMap(({ nodeId: id, up, presence }) =>
      up && id !== nodeId && presence?.extra?.["fleet"] ? { nodeId: id, name: presence.name } : [],
    );
    return [{ nodeId, name: nodeName }, ...others];
  }

  #receive(frame: Frame): void {
    const { tunnel: id, segment } = frame;
    const tunnel = this.#tunnels.get(id) ?? (isOpening(frame) ? this.#open(id) : undefined);
    if (tunnel !== undefined) tunnel.stream.receive(segment);
    // The operator has data from a process that is gone.
    else if (segment.ack > 0) this.#send(id, CLOSED);
  }

  #send(tunnel: string, segment: Segment): void {
    const frame = FRAME.encode({ tunnel, node: null, segment });
    if (!this.#site.publish(frame) && this.#relay !== null)
      this.#options.bus.send(this.#relay, OUTBOUND, frame);
  }

  #open(id: string): Tunnel | undefined {
    const enrolment = this.#site.enrolment();
    const startedMs = this.#options.clock.nowMs();
    const [oldest] = [...this.#tunnels.values()].filter(({ socket }) => socket === null);
    const isFull = oldest !== undefined && this.#tunnels.size - this.#openCount >= HANDSHAKES.countMax;
    const isBusy = isFull && startedMs - oldest.startedMs < HANDSHAKES.slowMs;
    if (enrolment === null || this.#options.scope.isClosed || isBusy || !this.#handshakes.allows("")) return;
    if (isFull) void oldest.scope.close();
    const scope = this.#scope.child();
    const send = (segment: Segment): void => this.#send(id, segment);
    const stream = new ReliableStream({ scope, send, delayMs: (bytes) => this.#delayMs(bytes) });
    const tunnel: Tunnel = { stream, scope, startedMs, socket: null };
    this.#tunnels.set(id, tunnel);
    scope.defer(() => {
      tunnel.socket?.destroy();
      this.#tunnels.delete(id);
      this.#closings.changed();
    });
    scope.timeout().set(HANDSHAKES.timeoutMs, () => tunnel.socket === null && void scope.close());
    this.#handshake(tunnel, enrolment).catch((reason: unknown) => {
      this.#options.logger.log("debug", "A tunnel's handshake has failed.", { reason });
      void scope.close();
    });
    return tunnel;
  }

  async #handshake(tunnel: Tunnel, enrolment: Enrolment): Promise<void> {
    const { socket, peerKey } = await secure(tunnel.stream, "site", enrolment.identity);
    const hello = await readMessage(socket, HELLO);
    const { logger, serveApi } = this.#options;
    const keyId = peerKey && idOfKey(peerKey);
    let grant: Grant | undefined;
    let service: Socket | null = null;
    try {
      grant = await this.#authenticate(hello, keyId, enrolment);
      const operator = {
        who: `grant:${grant.name}`,
        role: this.#authorize(grant, hello, enrolment),
        grant: grant.id,
      };
      this.#adoptTime(grant, enrolment);
      if (operator.role !== "admin" && !this.#openings.allows(grant.name)) throw tooFast();
      service = await this.#connect(hello, operator);
      tunnel.scope.signal.throwIfAborted();
      if (this.#openCount >= TUNNELS_MAX[operator.role === "admin" ? "admin" : "others"]) throw tooMany();
      tunnel.socket = socket;
      writeMessage(socket, WELCOME, { refusal: null });
      if (service === null) serveApi(socket, operator);
      else splice(socket, service);
      this.#watch(
        tunnel,
        { ...operator, service: hello.service },
        this.#authorize.bind(this, grant, hello, enrolment),
      );
    } catch (reason) {
      service?.destroy();
      logger.log("audit", REJECTED_LOGIN, {
        service: "tunnel",
        who: grant && `grant:${grant.name}`,
        keyId,
        reason,
      });
      writeMessage(socket, WELCOME, { refusal: messageOf(reason) });
      socket.destroySoon();
    }
  }

  /** Resolves with the grant if it is genuine, and belongs to the key that the operator has proved to own. */
  async #authenticate(
    hello: Hello,
    keyId: string | undefined,
    { grantKey, keptGrants }: Enrolment,
  ): Promise<Grant> {
    if (grantKey === undefined) throw refused("The site's credentials have no grant key.");
    const grant = openGrant(hello.grant, grantKey, keptGrants);
    if (grant.keyId !== keyId) throw refused(`The grant of ${grant.name} belongs to another key.`);
    await this.#site.revocations.loaded;
    return grant;
  }

  /** Lets the site's time catch up with a grant. Call this only for a valid one, so that revoking a misdated grant makes it harmless. */
  #adoptTime({ signedMs }: Grant, { grantKey }: Enrolment): void {
    const { revocations } = this.#site;
    if (grantKey && signedMs > revocations.latestMs([grantKey]))
      revocations.add(idOfKey(grantKey), { grants: [], signedMs });
  }

  /** Returns the role that the grant has now. Throws `grant-refused` or `role-too-low` if it does not allow this tunnel. */
  #authorize(grant: Grant, { service }: Hello, opened: Enrolment): TokenRole {
    const { id, name, fleet, sites, expiresMs } = grant;
    const { revocations } = this.#site;
    const access = this.#site.remoteAccess();
    const enrolment = this.#site.enrolment();
    if (access === "off") throw refused("A box of this site has the setting `remote-access: off`.");
    if (!enrolment?.grantKey || !opened.grantKey?.equals(enrolment.grantKey))
      throw refused("The site's grant key has changed.");
    if (fleet !== enrolment.fleet || sites?.includes(enrolment.site) === false)
      throw refused(`The grant of ${name} is not for site ${enrolment.site}.`);
    if (revocations.has(id)) throw refused(`The grant of ${name} has been revoked.`);
    // A box without a clock battery may be years behind.
    const nowMs = Math.max(
      this.#options.clock.wallMs(),
      revocations.latestMs([enrolment.grantKey, ...enrolment.operators]),
    );
    if (expiresMs <= nowMs)
      throw refused(
        `The grant of ${name} expired at ${new Date(expiresMs).toISOString()}, and the site's time is ${new Date(nowMs).toISOString()}. Renew it with trivet grant create.`,
      );
    const role = access === "reader" && includesRole(grant.role, "reader") ? "reader" : grant.role;
    if (includesRole(role, NEEDED_ROLES[service])) return role;
    const why =
      role === grant.role ? `${name} has the ${role} role` : "a box has the setting `remote-access: reader`";
    throw new TrivetError(
      "role-too-low",
      `Permission denied: ${service} needs the ${NEEDED_ROLES[service]} role, but ${why}.`,
    );
  }

  /** Resolves with the connection to the service, or with null for the API, which runs in this process. */
  async #connect({ service, node }: Hello, operator: Operator): Promise<Socket | null> {
    const { nodeId, nodeName, connectKubernetes } = this.#options;
    // The name may have come to select another box since the tunnel was opened.
    if (node !== null && findReachable(node, this.#boxes).nodeId !== nodeId)
      throw new TrivetError(
        "unknown-node",
        `The tunnel has reached ${nodeName} instead of ${node}. Try again.`,
      );
    if (service === "api") return null;
    if (service === "kubernetes") return connectKubernetes(operator);
    const socket = connect(SSH);
    await once(socket, "connect").catch((cause: unknown) => {
      throw new TrivetError("unreachable", `${nodeName} runs no SSH server (${messageOf(cause)}).`);
    });
    return socket;
  }

  /** Audits an open tunnel, and ends it once it is idle, or `authorize` no longer returns its role. */
  #watch(
    { stream, scope }: Tunnel,
    fields: Operator & { service: string },
    authorize: () => TokenRole,
  ): void {
    const { clock, logger } = this.#options;
    let count = stream.segmentCount;
    let movedMs = clock.nowMs();
    let reason: unknown = "closed";
    logger.log("audit", "Audit: tunnel opened.", { ...fields });
    scope.defer(() => logger.log("audit", "Audit: tunnel ended.", { ...fields, reason }));
    scope.every(CHECK_MS, () => {
      if (stream.segmentCount !== count) {
        count = stream.segmentCount;
        movedMs = clock.nowMs();
      }
      try {
        if (clock.nowMs() - movedMs >= IDLE_MS) throw new Error("idle");
        if (authorize() !== fields.role) throw new Error("the role has changed");
      } catch (error) {
        reason = error;
        void scope.close();
      }
    });
  }

  get #openCount(): number {
    return [...this.#tunnels.values()].filter(({ socket }) => socket !== null).length;
  }

  /** Charges `bytes` to the rate limit, and returns how long they must wait. Each tunnel waits for one segment at a time, so they take turns. */
  #delayMs(bytes: number): number {
    return this.#uplinkTime.take((1_000 * bytes) / this.#options.tunnelBytesPerS());
  }

  async #finish(): Promise<void> {
    for (const { socket } of this.#tunnels.values()) socket?.destroySoon();
    const timedOut = () => new TrivetError("timeout", "an operator has not acknowledged the last data");
    await this.#closings
      .until(() => this.#openCount === 0, STOP_MS, timedOut)
      .catch((reason: unknown) => this.#options.logger.log("debug", "Aborting tunnels.", { reason }));
  }
}

function isOpening({ segment: { ack, number, data } }: Frame): boolean {
  return ack === 0 && number === 0 && data.length > 0;
}

function refused(message: string): TrivetError {
  return new TrivetError("grant-refused", message);
}

function tooFast(): TrivetError {
  return new TrivetError("overloaded", "You have opened too many tunnels lately. Try again in a minute.");
}

function tooMany(): TrivetError {
  return new TrivetError("overloaded", "This box has too many open tunnels. Close some, or try again later.");
}
