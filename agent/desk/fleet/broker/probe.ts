import { setTimeout as delay } from "node:timers/promises";
import type { IClientOptions, IClientPublishOptions } from "mqtt";
import type { BrokerClient } from "../../../core/bus/broker-client.ts";
import type { BrokerAccess } from "../../../protocol/link/broker-stream.ts";
import { connectClient } from "../../../server/fleet/fleet-broker.ts";

/** How long to wait for something that should happen, and for something that should not. */
const WAIT_MS = 10_000;
export const SILENCE_MS = 3_000;
const POLL_MS = 20;
/** A check is repeated at this interval, because the other nodes of a cluster learn of a message or a subscription a little later. */
const REPEAT_MS = 500;

type Matcher = (payload: Buffer, isRetained: boolean) => boolean;

/** A connection on which `trivet fleet doctor` tries things out. A denial or a lost connection is a result here, so no method rejects. */
export class Probe {
  readonly #client: BrokerClient;
  /** The latest message of each topic that was subscribed to. */
  readonly #latest = new Map<string, Parameters<Matcher> | null>();

  private constructor(client: BrokerClient) {
    this.#client = client;
    client.on("message", (topic, payload, { retain }) => {
      if (this.#latest.has(topic)) this.#latest.set(topic, [payload, retain]);
    });
  }

  /** Rejects with `broker-unreachable`. */
  static async open(access: BrokerAccess, options: IClientOptions): Promise<Probe> {
    return new Probe(await connectClient(access, options));
  }

  /** Forgets the topic's earlier messages. Resolves with true if the broker accepts the subscription. */
  subscribe(topic: string): Promise<boolean> {
    this.#latest.set(topic, null);
    return this.#succeeds(() => this.#client.subscribeAsync(topic, { qos: 0 }));
  }

  publish(topic: string, payload: Buffer, options: IClientPublishOptions): Promise<boolean> {
    return this.#succeeds(() => this.#client.publishAsync(topic, payload, options));
  }

  /** Resolves with the topic's message once it matches, or with null. */
  async next(topic: string, matches: Matcher = () => true, timeoutMs = WAIT_MS): Promise<Buffer | null> {
    for (const endMs = performance.now() + timeoutMs; ; await delay(POLL_MS)) {
      const message = this.#latest.get(topic);
      if (message && matches(...message)) return message[0];
      if (!this.#client.connected || performance.now() >= endMs) return null;
    }
  }

  /** Resolves with true if this connection gets its own message. */
  async echoes(topic: string, payload: Buffer, qos: 0 | 1): Promise<boolean> {
    if (!(await this.subscribe(topic)) || !(await this.publish(topic, payload, { qos }))) return false;
    return (await this.next(topic, (found) => found.equals(payload))) !== null;
  }

  /** Resolves with true if this connection gets an empty message from `sender`. */
  async hears(sender: Probe, topic: string, timeoutMs = WAIT_MS): Promise<boolean> {
    if (!(await this.subscribe(topic))) return false;
    const isProbe: Matcher = (payload) => payload.length === 0;
    return this.#repeat(timeoutMs, async () => {
      await sender.publish(topic, Buffer.alloc(0), { qos: 0 });
      return (await this.next(topic, isProbe, REPEAT_MS)) !== null;
    });
  }

  findsRetained(topic: string, payload: Buffer): Promise<boolean> {
    const isWanted: Matcher = (found, isRetained) => isRetained && found.equals(payload);
    return this.#repeat(WAIT_MS, async () => {
      await this.subscribe(topic);
      return (await this.next(topic, isWanted, REPEAT_MS)) !== null;
    });
  }

  /** Resolves with true if the connection ends. */
  async ends(timeoutMs = WAIT_MS): Promise<boolean> {
    await Promise.race([this.#client.closed, delay(timeoutMs, null, { ref: false })]);
    return !this.#client.connected;
  }

  /** See `BrokerClient.close`. */
  close(isOrderly: boolean): Promise<void> {
    return this.#client.close(isOrderly);
  }

  async #repeat(timeoutMs: number, attempt: () => Promise<boolean>): Promise<boolean> {
    for (const endMs = performance.now() + timeoutMs; this.#client.connected && performance.now() < endMs;)
      if (await attempt()) return true;
    return false;
  }

  #succeeds(request: () => Promise<unknown>): Promise<boolean> {
    // The client would queue the request for a reconnection that never happens.
    if (!this.#client.connected) return Promise.resolve(false);
    return Promise.race([request().then(() => true), this.#client.closed.then(() => false)]).catch(
      () => false,
    );
  }
}
