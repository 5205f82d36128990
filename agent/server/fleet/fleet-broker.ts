import { randomUUID } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import type { IClientOptions, OnMessageCallback } from "mqtt";
import { BrokerClient } from "../../core/bus/broker-client.ts";
import { systemClock } from "../../platform/clock.ts";
import { matchesTopic } from "../../platform/text/topic-filter.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { FleetDocument } from "../../protocol/documents/fleet-document.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import {
  type BrokerAccess,
  describeLinkFault,
  HEADER_BYTES,
  inParts,
  prepareBrokerStream,
  TOPICS_PER_PACKET,
} from "../../protocol/link/broker-stream.ts";
import { PRIVATE_BYTES_MAX } from "../../protocol/link/private-message.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { type FleetReport, openReport } from "../../protocol/reports/report-format.ts";
import type { Fleet } from "./fleet-file.ts";
import { type Copy, Published } from "./published.ts";

const CONNECT_TIMEOUT_MS = 10_000;
/** Subscriptions are batched so that their retained messages fit into the broker's per-client queue (1,000 by default in Mosquitto). */
const TOPICS_AT_ONCE = 400;
/** How long `#echo` waits for the broker to send its test message back. This is long enough for the slowest link. */
const ECHO_MS = 30_000;
/** An extra wait after subscribing, because a clustered broker may deliver retained messages slightly late. */
const RETAINED_MS = 200;
/** Sites stagger their responses to a poll at this rate. Slow sites then get at least `RESPONSE_MS` more to respond. */
const RESPONSES_PER_SECOND = 1_000;
const RESPONSE_MS = 3_000;
const POLL_MS = 100;
/** MQTT 3.1.1 does not tell a client why it was disconnected. */
const WHY_CLOSED =
  "It does that if another command logs in as the same user, so run one fleet command at a time. Otherwise it has stopped or denied access.";
const LIMITS = { packetBytesMax: PRIVATE_BYTES_MAX + HEADER_BYTES, unackedMax: 1_000 };

export interface PolledSite {
  readonly isOnline: boolean;
  /** True if the site responded to this poll. Otherwise `report` is an older one. */
  readonly hasAnswered: boolean;
  /** Null if there is no report with a valid signature from the site. */
  readonly report: FleetReport | null;
}

interface PollOptions {
  /** Polls only this site instead of all sites. */
  readonly only?: string | undefined;
  /** How long the slowest site may take to respond. */
  readonly timeoutMs?: number;
  /** Called with the number of online sites that have responded so far. */
  readonly onProgress?: ((responded: number, online: number) => void) | undefined;
}

/** The operator's connection to the fleet's broker. Other clients may publish there, so unsigned documents and reports are ignored. */
export class FleetBroker {
  readonly fleet: Fleet;
  readonly published: Published;
  /** Resolves when the connection has ended. */
  readonly closed: Promise<void>;
  readonly #client: BrokerClient;
  readonly #url: string;
  /** The error that ended the connection, if any. */
  #fault: Error | null = null;

  private constructor(fleet: Fleet, client: BrokerClient, url: string) {
    this.fleet = fleet;
    this.published = new Published(fleet);
    this.#client = client;
    this.#url = url;
    this.closed = client.closed;
    client.once("error", (error) => {
      this.#fault = error;
    });
    // End the client, or pending operations would wait forever.
    client.once("close", () => client.end(true));
  }

  /** Connects, or rejects with `broker-unreachable`. `login` is null for anonymous access or certificate authentication. */
  static async open(
    fleet: Fleet,
    access: BrokerAccess,
    login: { readonly user: string; readonly password: string } | null,
  ): Promise<FleetBroker> {
    const client = await connectClient(access, {
      ...(login && { username: login.user, password: login.password }),
    });
    return new FleetBroker(fleet, client, access.broker);
  }

  /**
   * Returns the published documents of `sites` that are signed with the current key: the broker's, or this directory's copy if that is
   * newer. The site "" stands for the fleet-wide document.
   */
  async documents(sites: readonly string[]): Promise<ReadonlyMap<string, FleetDocument>> {
    const found = await this.#read(sites.map((site) => this.published.document(site).topic));
    return new Map(
      sites.flatMap((site) => {
        const copy = this.published.document(site);
        const newest = copy.update(found.get(copy.topic) ?? null);
        return newest ? [[site, newest.content] as const] : [];
      }),
    );
  }

  get sites(): readonly string[] {
    return Object.keys(this.fleet.sites);
  }

  /** Returns the retained bytes of `topic` without verifying them, or null if there are none. */
  async retainedOn(topic: string): Promise<Buffer | null> {
    return (await this.#read([topic])).get(topic) ?? null;
  }

  /**
   * Publishes a document, reads it back, and saves a copy. An MQTT 3.1.1 broker acknowledges even the messages that it drops. Rejects with
   * `publish-unconfirmed` if the broker does not retain it, with `broker-unreachable` if nothing was sent, and as `Copy.save` throws.
   */
  publish(site: string, document: Buffer): Promise<void> {
    return this.retain(this.published.document(site), document);
  }

  /** Like `publish`, for any signed message. */
  async retain(copy: Copy<unknown>, document: Buffer): Promise<void> {
    const { topic } = copy;
    const advice = `Check that this user may write to ${topic}, and that the broker retains messages of ${document.length} bytes.`;
    this.#assertConnected();
    const kept = await this.send(topic, document, true)
      .then(() => this.retainedOn(topic))
      .catch((cause: unknown) => {
        const message = `Lost the connection to ${this.#url}. The document may not have been published.\n${advice}`;
        throw new TrivetError("publish-unconfirmed", message, { cause });
      });
    if (kept?.equals(document)) return copy.save(document);
    const message = `The broker ${this.#url} dropped the document, or another client overwrote it.\n${advice}`;
    throw new TrivetError("publish-unconfirmed", message);
  }

  /**
   * Polls the sites, and resolves once all online sites have responded or the time is up. A site that does not respond may still
   * have an older, retained report.
   */
  async reports(options: PollOptions = {}): Promise<ReadonlyMap<string, PolledSite>> {
    const { fleet, sites } = this.fleet;
    const { only, timeoutMs = RESPONSE_MS, onProgress = () => undefined } = options;
    const polledSites = only === undefined ? this.sites : [only];
    const topics = new Map(polledSites.map((site) => [site, fleetTopics({ fleet, site })]));
    const polled = new Map<string, Buffer>();
    const responded = new Set<string>();
    const isOnline = (online: string): boolean => polled.get(online)?.toString() === "online";
    const take: OnMessageCallback = (topic, payload, { retain }) => {
      polled.set(topic, payload);
      if (!retain) responded.add(topic);
    };
    const wanted = [...topics.values()].flatMap(({ status, online }) => [status, online]);
    await this.#listening(wanted, take, async () => {
      const withinS = topics.size / RESPONSES_PER_SECOND;
      const { poll, pollSite } = fleetTopics({ fleet, site: only ?? "" });
      await this.send(only === undefined ? poll : pollSite, String(withinS));
      for (let leftMs = 1_000 * withinS + Math.max(RESPONSE_MS, timeoutMs); leftMs > 0; leftMs -= POLL_MS) {
        const online = [...topics.values()].filter((each) => isOnline(each.online));
        const count = online.filter(({ status }) => responded.has(status)).length;
        onProgress(count, online.length);
        if (count === online.length) break;
        await delay(POLL_MS);
      }
      onProgress(0, 0);
    });
    return new Map(
      [...topics].map(([site, { status, online }]) => {
        const key = parseTrustedKey(sites[site]?.key ?? "", "fleet.json");
        const bytes = polled.get(status);
        const report = bytes === undefined ? null : openReport(bytes, key);
        return [site, { isOnline: isOnline(online), hasAnswered: responded.has(status), report }];
      }),
    );
  }

  /**
   * Calls `onMessage` for these topics until the connection ends. Resolves once their retained messages have arrived. Empty messages are
   * skipped: they clear a retained message, or are the probes of `trivet fleet doctor`.
   */
  follow(topics: readonly string[], onMessage: OnMessageCallback): Promise<void> {
    this.#client.on("message", onlyFor(topics, onMessage));
    return this.#subscribe(topics);
  }

  /** Publishes with QoS 1, and resolves when the broker has acknowledged that. */
  async send(topic: string, payload: string | Buffer, retain = false): Promise<void> {
    await this.#call((client) => client.publishAsync(topic, payload, { qos: 1, retain }));
  }

  /** Publishes with QoS 0. The packet is dropped if the connection has ended. */
  post(topic: string, packet: Buffer): void {
    if (this.#client.connected) this.#client.publish(topic, packet, () => undefined);
  }

  close(): Promise<void> {
    return this.#client.close(true);
  }

  /** Returns the retained messages of `topics`. */
  async #read(topics: readonly string[]): Promise<ReadonlyMap<string, Buffer>> {
    const found = new Map<string, Buffer>();
    const take: OnMessageCallback = (topic, payload, { retain }) => {
      // Accept only retained messages. A broker may forward a message without keeping it for sites that connect later.
      if (retain) found.set(topic, payload);
    };
    await this.#listening(topics, take);
    return found;
  }

  /** Subscribes to `topics`, and calls `onMessage` until their retained messages have arrived and `work` is done. */
  async #listening(
    topics: readonly string[],
    onMessage: OnMessageCallback,
    work?: () => Promise<void>,
  ): Promise<void> {
    const listener = onlyFor(topics, onMessage);
    this.#client.on("message", listener);
    await this.#subscribe(topics)
      .then(work)
      .finally(() => this.#client.off("message", listener));
  }

  /** Subscribes, and resolves once the retained messages have arrived. */
  async #subscribe(topics: readonly string[]): Promise<void> {
    // Our server takes only one wildcard in each packet.
    const packets = inParts(topics, topics.some((topic) => topic.includes("+")) ? 1 : TOPICS_PER_PACKET);
    for (const some of inParts(packets, TOPICS_AT_ONCE / TOPICS_PER_PACKET))
      await Promise.all(
        some.map((packet) => this.#call((client) => client.subscribeAsync([...packet], { qos: 0 }))),
      );
    await this.#echo();
    await delay(RETAINED_MS);
  }

  /** Sends a test message through the broker. Once it comes back, all earlier messages have arrived too, however slow the link is. */
  async #echo(): Promise<void> {
    const { echo } = fleetTopics({ fleet: this.fleet.fleet, site: "" });
    const nonce = randomUUID();
    const heard = new Promise<void>((resolve) => {
      const take = (topic: string, payload: Buffer): void => {
        if (topic !== echo || payload.toString() !== nonce) return;
        this.#client.off("message", take);
        resolve();
      };
      this.#client.on("message", take);
    });
    await this.#call((client) => client.subscribeAsync(echo, { qos: 0 }));
    await this.send(echo, nonce);
    const isHeard = await Promise.race([
      heard.then(() => true),
      this.closed,
      delay(ECHO_MS, false, { ref: false }),
    ]);
    if (!isHeard) throw this.#lost(new Error(`Timed out waiting for a test message on ${echo}.`));
  }

  /** Runs `request` on the MQTT client. Any failure rejects with `broker-unreachable`. */
  async #call(request: (client: BrokerClient) => Promise<unknown>): Promise<void> {
    this.#assertConnected();
    try {
      await request(this.#client);
    } catch (error) {
      throw this.#lost(error);
    }
  }

  /** Throws if the connection is closed. Otherwise the MQTT client would queue packets for a reconnection that never happens. */
  #assertConnected(): void {
    if (!this.#client.connected) throw this.#lost(new Error("The connection is closed."));
  }

  #lost(cause: unknown): TrivetError {
    const message = this.#fault
      ? `Lost the connection to ${this.#url}: ${describeLinkFault(this.#fault)}.`
      : this.#client.connected
        ? `The broker ${this.#url} is unreachable or denied access. ${messageOf(cause)}`
        : `The broker ${this.#url} has closed the connection.\n${WHY_CLOSED}`;
    return new TrivetError("broker-unreachable", message, { cause });
  }
}

/** Resolves once the broker has accepted the login. Rejects with `broker-unreachable`. */
export async function connectClient(access: BrokerAccess, options: IClientOptions): Promise<BrokerClient> {
  const url = access.broker;
  const unreachable = (reason: unknown): TrivetError =>
    new TrivetError(
      "broker-unreachable",
      `Cannot connect to the broker ${url}: ${describeLinkFault(reason)}.`,
    );
  const open = await prepareBrokerStream(access).catch((error: unknown) => {
    throw unreachable(error);
  });
  const client = new BrokerClient(
    open(),
    {
      connectTimeout: CONNECT_TIMEOUT_MS,
      ...options,
    },
    { ...LIMITS, clock: systemClock },
  );
  await new Promise<void>((resolve, reject) => {
    client.once("connect", () => resolve());
    client.once("error", (error) => reject(unreachable(error)));
    client.once("close", () => reject(unreachable("the broker closed the connection")));
  });
  return client;
}

/** Ignores empty messages and all other topics. A broker could invent any number of topics, and so fill a map that is keyed by topic. The caller must bound what matches a `+`. */
function onlyFor(topics: readonly string[], onMessage: OnMessageCallback): OnMessageCallback {
  const wanted = new Set(topics);
  const filters = topics.filter((topic) => topic.includes("+"));
  return (topic, payload, packet) =>
    (wanted.has(topic) || filters.some((filter) => matchesTopic(filter, topic))) &&
    payload.length > 0 &&
    onMessage(topic, payload, packet);
}
