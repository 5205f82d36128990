import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import { printNote } from "../../cli/command.ts";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import {
  FRAME,
  HELLO,
  type Hello,
  readMessage,
  secure,
  WELCOME,
  writeMessage,
} from "../../protocol/tunnel/frames.ts";
import { ReliableStream, type Segment, SILENCE_MS } from "../../protocol/tunnel/reliable-stream.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { FLEET_FILE, knownFleet } from "../../server/fleet/fleet-file.ts";
import { SECRETS } from "../../server/fleet/secret-files.ts";
import { type Connection, withBroker, withBrokerLogin } from "../../server/fleet/with-broker.ts";
import { usersOf } from "../../server/gate/user-name.ts";
import { takeFreeUser } from "../fleet/broker/take-user.ts";
import { type Person, readPerson, warnOfExpiry } from "../fleet/grants.ts";

const TUNNEL_ID_BYTES = 8;

/** Connects to the broker as the person at this desk, and closes all tunnels when `act` has settled. */
export async function withTunnels<T>(
  connection: Connection,
  act: (client: TunnelClient) => Promise<T>,
): Promise<T> {
  const person = readPerson(knownFleet());
  printNote(warnOfExpiry([person.grant]));
  const run = (broker: FleetBroker): Promise<T> => {
    const scope = new Scope(clock, (error) => printNote(`trivet: ${messageOf(error)}`));
    return act(new TunnelClient(broker, person, scope)).finally(() => scope.close());
  };
  const { password, grant } = person;
  if (password === null) return withBroker(connection, run);
  await using held = new AsyncDisposableStack();
  const user = await takeFreeUser(usersOf(grant), SECRETS, held);
  return await withBrokerLogin(() => ({ user, password }), connection, run).catch((cause: unknown) => {
    if (!isTrivetError(cause, "broker-unreachable") || !/not authorized/i.test(cause.message)) throw cause;
    const advice = `The grant of ${grant.name} has expired, has been revoked or replaced, or is not on the server yet.`;
    throw new TrivetError("grant-refused", `${cause.message}\n${advice}`, { cause });
  });
}

/** The operator's end of the tunnels (see `protocol/tunnel/frames.ts`). */
export class TunnelClient {
  readonly broker: FleetBroker;
  readonly person: Person;
  readonly #scope: Scope;
  readonly #streams = new Map<string, ReliableStream>();
  /** The sites that the broker reported as online when `follow` was called. */
  readonly #online = new Set<string>();

  constructor(broker: FleetBroker, person: Person, scope: Scope) {
    this.broker = broker;
    this.person = person;
    this.#scope = scope;
    void broker.closed.then(() => scope.close());
  }

  /** Subscribes to these sites. Call it once, before `open`. */
  async follow(sites: readonly string[]): Promise<void> {
    const topics = sites.map((site) => ({ name: site, ...this.#topicsOf(site) }));
    const names = new Map<string, string>(topics.map(({ online, name }) => [online, name]));
    await this.broker.follow(
      topics.flatMap(({ online, tunnelOut }) => [online, tunnelOut]),
      (topic, payload) => {
        const site = names.get(topic);
        if (site !== undefined && payload.toString() === "online") this.#online.add(site);
        // The other frames are for other operators.
        const frame = site === undefined ? FRAME.tryDecode(payload) : null;
        if (frame !== null) this.#streams.get(`${topic} ${frame.tunnel}`)?.receive(frame.segment);
      },
    );
  }

  /** Resolves with a connection to a service at the site. Rejects with `tunnel-failed`, whose message says why. */
  async open(site: string, { service, node }: Omit<Hello, "grant">): Promise<Socket> {
    const failed = (message: string) => new TrivetError("tunnel-failed", message);
    if (this.#scope.isClosed) throw failed("The broker has closed the connection.");
    // The site would refuse too, but the broker does not let this person reach it.
    const { name, sites } = this.person.grant;
    if (sites?.includes(site) === false) throw failed(`The grant of ${name} is not for site ${site}.`);
    if (!this.#online.has(site))
      throw failed(`Site ${site} is offline. For its last report, run trivet fleet status ${site}`);
    const siteKey = parseTrustedKey(this.broker.fleet.sites[site]?.key ?? "", FLEET_FILE);
    const scope = this.#scope.child();
    const stream = this.#newStream(site, node, scope);
    const deadline = scope.timeout();
    // This is shorter than the stream's own timeout, and unlike that, a broker cannot extend it.
    deadline.set(SILENCE_MS - 1_000, () => stream.destroy(new Error("it has not responded")));
    let refusal: string | null;
    try {
      const { socket, peerKey } = await secure(stream, "operator", this.person.key);
      if (peerKey?.equals(siteKey) !== true)
        throw new Error(`the other end does not have the site's key in ${FLEET_FILE}`);
      writeMessage(socket, HELLO, { grant: this.person.signed, service, node });
      ({ refusal } = await readMessage(socket, WELCOME));
      deadline.cancel();
      if (refusal === null) return socket;
    } catch (cause) {
      void scope.close();
      throw failed(`Cannot open a tunnel to site ${site}: ${messageOf(cause).trim()}.`);
    }
    void scope.close();
    throw failed(`Site ${site} has refused the tunnel. ${refusal}`);
  }

  #newStream(site: string, node: string | null, scope: Scope): ReliableStream {
    const { tunnelIn, tunnelOut } = this.#topicsOf(site);
    const tunnel = randomBytes(TUNNEL_ID_BYTES).toString("hex");
    const send = (segment: Segment): void =>
      this.broker.post(tunnelIn, FRAME.encode({ tunnel, node, segment }));
    const stream = new ReliableStream({ scope, send });
    this.#streams.set(`${tunnelOut} ${tunnel}`, stream);
    scope.defer(() => this.#streams.delete(`${tunnelOut} ${tunnel}`));
    return stream;
  }

  #topicsOf(site: string): ReturnType<typeof fleetTopics> {
    return fleetTopics({ fleet: this.broker.fleet.fleet, site });
  }
}
