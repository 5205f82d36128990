import { setTimeout as delay } from "node:timers/promises";
import { connectAsync, type MqttClient } from "mqtt";
import type { Test } from "tap";
import { type Enrolment, parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { parseKeyLine, signJson } from "../../../agent/protocol/keys/signature.ts";
import {
  type Batch,
  type Channel,
  openReceipt,
  type Receipt,
  sealBatch,
} from "../../../agent/protocol/link/private-message.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { until } from "../until.ts";
import { type Desk, WAIT_MS } from "./desk.ts";

/** Someone who has a site's card, and speaks for the site on the fleet's broker. It displaces the real site there. */
export class Thief {
  readonly client: MqttClient;
  readonly topics: ReturnType<typeof fleetTopics>;
  readonly #channel: Channel;
  #receipts: Buffer[] = [];

  private constructor(client: MqttClient, loot: Enrolment, collectorKey: Buffer) {
    this.client = client;
    this.topics = fleetTopics(loot);
    this.#channel = { fleet: loot.fleet, site: loot.site, own: loot.identity, other: collectorKey };
    client
      .on("error", () => undefined)
      .on("message", (topic, payload) => {
        if (topic === this.topics.receipt) this.#receipts.push(payload);
      });
  }

  static async rob(t: Pick<Test, "teardown">, office: Desk, site: string): Promise<Thief> {
    const loot = parseEnrolment(await office.read(`secrets/${site}.site`));
    const collectorKey = parseKeyLine(/to: (\S+)/.exec(await office.read("fleet.yaml"))?.[1]);
    if (collectorKey === null) throw new Error("fleet.yaml has no key of the collector");
    const login = { ca: loot.authorities ?? "", username: site, password: loot.password ?? "" };
    const thief = new Thief(
      await connectAsync(loot.broker, { ...login, reconnectPeriod: 200 }),
      loot,
      collectorKey,
    );
    t.teardown(() => thief.leave());
    await thief.client.subscribeAsync(thief.topics.receipt);
    return thief;
  }

  leave(): void {
    this.client.end(true);
  }

  /** Publishes a batch. Resolves with its packet, or with null if the batch is too large. */
  async post(
    fields: Pick<Batch, "timeline" | "last"> & Partial<Batch>,
    retain = false,
  ): Promise<Buffer | null> {
    const usual = {
      ancestors: [],
      previous: null,
      isPartial: false,
      backlog: 0,
      keepPurged: [],
      messages: [],
    };
    const packet = await sealBatch(this.#channel, { ...usual, ...fields });
    this.#receipts = [];
    if (packet !== null) this.client.publish(this.topics.data, packet, { retain });
    return packet;
  }

  /** Like `post`, but repeats the batch until it has a receipt. */
  async send(fields: Parameters<Thief["post"]>[0]): Promise<Receipt> {
    const packet = await this.post(fields);
    if (packet === null) throw new Error("the batch is too large");
    return until("the thief has a receipt", WAIT_MS, async () => {
      await delay(200);
      const [receipt = null] = this.#receipts.flatMap(
        (sealed) => openReceipt(this.#channel, packet, sealed) ?? [],
      );
      if (receipt === null) this.client.publish(this.topics.data, packet);
      return receipt;
    });
  }

  report(content: object): void {
    this.client.publish(this.topics.status, signJson("report", content, [this.#channel.own]), {
      retain: true,
    });
  }
}

/** Returns a batch's messages about a table, with the ids from `first` on. */
export function changesOf(
  table: string,
  first: number,
  changes: readonly unknown[],
): Pick<Batch, "last" | "messages"> {
  const messages = changes.map((change, nth) => ({
    id: first + nth,
    at: 1,
    topic: `$rows/${table}`,
    text: JSON.stringify(change),
  }));
  return { last: first + changes.length - 1, messages };
}
