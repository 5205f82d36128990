import { type KeyObject, randomUUID } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import { MqttClient } from "mqtt";
import { type BrokerAccess, describeLinkFault, prepareBrokerStream } from "../../fleet/broker-stream.ts";
import { type FleetDocument, openDocument } from "../../fleet/document/fleet-document.ts";
import { openJson, parseTrustedKey } from "../../fleet/signature.ts";
import { type FleetReport, parseReport } from "../../fleet/site/fleet-report.ts";
import { topicsOf } from "../../fleet/site/uplink.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Fleet } from "./fleet-file.ts";

const CONNECT_TIMEOUT_MS = 10_000;
/** Brokers of clouds take no more topics in one packet. */
const TOPICS_A_PACKET = 8;
/** What a broker has retained for so many must fit into its queue for one client: 1,000 messages in Mosquitto as installed. */
const TOPICS_AT_ONCE = 400;
/** For an answer to arrive, over the slowest link. */
const ECHO_MS = 30_000;
/** A broker of several nodes may send what it has retained a little later. */
const RETAINED_MS = 200;
/** So many sites may answer in a second; the slowest link has so long. */
const [ANSWERS_A_SECOND, ANSWER_MS] = [1_000, 3_000];
const LOOK_MS = 100;

export interface SiteTold {
  readonly isOnline: boolean;
  /** Just now. If not, the report is an older one. */
  readonly hasAnswered: boolean;
  /** Null if there is none that the site has signed. */
  readonly report: FleetReport | null;
}

interface AskOptions {
  /** The one site to ask; by default all are asked. */
  readonly only?: string | undefined;
  /** How long the slowest site may take to answer. */
  readonly timeoutMs?: number;
  /** Is told how many of the sites that are online have answered. */
  readonly onProgress?: ((answered: number, online: number) => void) | undefined;
}

/** The operator's connection to the broker of his fleet. Others may write there, too: what neither he nor a site has signed is not there. */
export class FleetBroker {
  readonly #fleet: Fleet;
  readonly #client: MqttClient;
  readonly #url: string;

  private constructor(fleet: Fleet, client: MqttClient, url: string) {
    this.#fleet = fleet;
    this.#client = client;
    this.#url = url;
  }

  /** `login`: null where the broker takes anybody, or knows the operator by his certificate. Rejects with `broker-unreachable`. */
  static async open(
    fleet: Fleet,
    access: BrokerAccess,
    login: { readonly user: string; readonly password: string } | null,
  ): Promise<FleetBroker> {
    const url = access.broker;
    const unreachable = (reason: unknown): TrivetError =>
      new TrivetError(
        "broker-unreachable",
        `Cannot connect to the broker ${url}: ${describeLinkFault(reason)}.`,
      );
    const open = await prepareBrokerStream(access).catch((error: unknown) => {
      throw unreachable(error);
    });
    const client = new MqttClient(open, {
      protocolVersion: 4,
      reconnectPeriod: 0,
      connectTimeout: CONNECT_TIMEOUT_MS,
      timerVariant: "native",
      ...(login && { username: login.user, password: login.password }),
    });
    await new Promise<void>((resolve, reject) => {
      const fail = (reason: unknown): void => {
        client.end(true);
        reject(unreachable(reason));
      };
      client.once("connect", () => resolve());
      client.stream.once("error", fail);
      client.once("error", fail);
      client.once("close", () => fail("the broker closed the connection"));
    });
    client.on("error", () => undefined);
    // Or what was sent before would be waited for without end.
    client.once("close", () => client.end(true));
    return new FleetBroker(fleet, client, url);
  }

  /** What is published now with the current key, by site; "" stands for all of them. */
  async documents(sites: readonly string[]): Promise<ReadonlyMap<string, FleetDocument>> {
    const operators = this.#fleet.operators.slice(-1).map((pem) => parseTrustedKey(pem, "fleet.json"));
    const found = await this.#read(sites.map((site) => this.#topicOf(site)));
    return new Map(
      sites.flatMap((site) => {
        const bytes = found.get(this.#topicOf(site));
        const content = unlessOthers(() =>
          bytes === undefined ? null : openDocument(bytes, operators).content,
        );
        return content === null ? [] : [[site, content] as const];
      }),
    );
  }

  /** The ids of all sites of the fleet. */
  get sites(): readonly string[] {
    return Object.keys(this.#fleet.sites);
  }

  /** The bytes that the broker holds as the document of `site`, whoever has put them there; null if there are none. */
  async retained(site: string): Promise<Buffer | null> {
    return (await this.#read([this.#topicOf(site)])).get(this.#topicOf(site)) ?? null;
  }

  /**
   * Resolves when the document has been read back from the broker: in MQTT 3.1.1, a broker also acknowledges what it drops. Rejects with
   * `command-failed` if the broker does not hold it, and with `broker-unreachable` if nothing was sent.
   */
  async publish(site: string, document: Uint8Array): Promise<void> {
    const topic = this.#topicOf(site);
    const advice = `Check that this user may write to ${topic}, and that the broker retains messages of ${document.length} bytes.`;
    this.#assertConnected();
    const kept = await this.#send(topic, Buffer.from(document), true)
      .then(() => this.retained(site))
      .catch((cause: unknown) => {
        const message = `Lost the connection to ${this.#url}. The document may not have been published.\n${advice}`;
        throw new TrivetError("command-failed", message, { cause });
      });
    if (kept?.equals(document)) return;
    const message = `The broker ${this.#url} dropped the document, or another client overwrote it.\n${advice}`;
    throw new TrivetError("command-failed", message);
  }

  /**
   * Asks all sites, and resolves once all that are online have answered, or have had the time for it. A site that has not answered may
   * still have left a report before.
   */
  async reports(options: AskOptions = {}): Promise<ReadonlyMap<string, SiteTold>> {
    const { fleet, sites } = this.#fleet;
    const { only, timeoutMs = ANSWER_MS, onProgress = () => undefined } = options;
    const asked = only === undefined ? this.sites : [only];
    const topics = new Map(asked.map((site) => [site, topicsOf({ fleet, site })]));
    const told = new Map<string, Buffer>();
    const answered = new Set<string>();
    const isOnline = (online: string): boolean => told.get(online)?.toString() === "online";
    const take = (topic: string, payload: Buffer, { retain }: { readonly retain: boolean }): void => {
      if (payload.length > 0) told.set(topic, payload);
      if (!retain) answered.add(topic);
    };
    this.#client.on("message", take);
    try {
      await this.#subscribe([...topics.values()].flatMap(({ status, online }) => [status, online]));
      const withinS = topics.size / ANSWERS_A_SECOND;
      const { ask, askSite } = topicsOf({ fleet, site: only ?? "" });
      await this.#send(only === undefined ? ask : askSite, String(withinS), false);
      for (let leftMs = 1_000 * withinS + Math.max(ANSWER_MS, timeoutMs); leftMs > 0; leftMs -= LOOK_MS) {
        const online = [...topics.values()].filter((each) => isOnline(each.online));
        const count = online.filter(({ status }) => answered.has(status)).length;
        onProgress(count, online.length);
        if (count === online.length) break;
        await delay(LOOK_MS);
      }
      onProgress(0, 0);
    } finally {
      this.#client.off("message", take);
    }
    return new Map(
      [...topics].map(([site, { status, online }]) => {
        const key = parseTrustedKey(sites[site]?.key ?? "", "fleet.json");
        const bytes = told.get(status);
        const report = unlessOthers(() => (bytes === undefined ? null : reportIn(bytes, key)));
        return [site, { isOnline: isOnline(online), hasAnswered: answered.has(status), report }];
      }),
    );
  }

  async close(): Promise<void> {
    if (this.#client.connected) await this.#client.endAsync();
  }

  #topicOf(site: string): string {
    const topics = topicsOf({ fleet: this.#fleet.fleet, site });
    return site === "" ? topics.fleet : topics.site;
  }

  /** What the broker has retained there. */
  async #read(topics: readonly string[]): Promise<ReadonlyMap<string, Buffer>> {
    const found = new Map<string, Buffer>();
    const take = (topic: string, payload: Buffer, { retain }: { readonly retain: boolean }): void => {
      // A broker may pass a message on without keeping it for sites that connect later.
      if (retain && payload.length > 0) found.set(topic, payload);
    };
    this.#client.on("message", take);
    try {
      await this.#subscribe(topics);
    } finally {
      this.#client.off("message", take);
    }
    return found;
  }

  /** Resolves when what the broker has retained there has arrived. */
  async #subscribe(topics: readonly string[]): Promise<void> {
    const packets = inParts(topics, TOPICS_A_PACKET);
    this.#assertConnected();
    try {
      for (const some of inParts(packets, TOPICS_AT_ONCE / TOPICS_A_PACKET))
        await Promise.all(some.map((packet) => this.#client.subscribeAsync([...packet], { qos: 0 })));
    } catch (error) {
      throw this.#lost(error);
    }
    await this.#echo();
    await delay(RETAINED_MS);
  }

  /** A message to ourselves comes behind all that was under way, however slow the link is. */
  async #echo(): Promise<void> {
    const { echo } = topicsOf({ fleet: this.#fleet.fleet, site: "" });
    const nonce = randomUUID();
    const heard = new Promise<void>((resolve) => {
      const take = (topic: string, payload: Buffer): void => {
        if (topic !== echo || payload.toString() !== nonce) return;
        this.#client.off("message", take);
        resolve();
      };
      this.#client.on("message", take);
    });
    await this.#client.subscribeAsync(echo, { qos: 0 }).catch((error: unknown) => {
      throw this.#lost(error);
    });
    await this.#send(echo, nonce, false);
    const isHeard = await Promise.race([heard.then(() => true), delay(ECHO_MS, false, { ref: false })]);
    if (!isHeard) throw this.#lost(new Error(`Timed out waiting for a test message on ${echo}.`));
  }

  async #send(topic: string, payload: string | Buffer, retain: boolean): Promise<void> {
    this.#assertConnected();
    try {
      await this.#client.publishAsync(topic, payload, { qos: 1, retain });
    } catch (error) {
      throw this.#lost(error);
    }
  }

  /** The client would keep it for another connection, which never comes. */
  #assertConnected(): void {
    if (!this.#client.connected) throw this.#lost(new Error("The connection is closed."));
  }

  #lost(cause: unknown): TrivetError {
    const message = `The broker ${this.#url} is unreachable or denied access. ${messageOf(cause)}`;
    return new TrivetError("broker-unreachable", message, { cause });
  }
}

function inParts<T>(all: readonly T[], size: number): readonly (readonly T[])[] {
  return Array.from({ length: Math.ceil(all.length / size) }, (_, nth) =>
    all.slice(nth * size, (nth + 1) * size),
  );
}

function reportIn(bytes: Buffer, key: KeyObject): FleetReport | null {
  const unusable = (fault: string): TrivetError => new TrivetError("command-failed", fault);
  return parseReport(openJson("report", bytes, [key], unusable).content);
}

function unlessOthers<T>(open: () => T): T | null {
  try {
    return open();
  } catch (error) {
    if (error instanceof TrivetError) return null;
    throw error;
  }
}
