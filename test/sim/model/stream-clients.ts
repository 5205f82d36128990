import { endOfRead, endOfWrite } from "../checks/request-end.ts";
import type { Tally } from "../checks/tally.ts";
import type { SimEnvironment } from "./machine.ts";
import type { SimNode } from "./sim-node.ts";
import type { SimRandom } from "./sim-random.ts";
import { NOBODY } from "./world.ts";

const PUBLISHERS = 2;
const READERS = 2;
const THINK_MS = 400;
const WAIT_MS = 500;
const TIMEOUT_MS = 3_000;
const SPARE_RATE = 0.3;

/** Publishers and readers of the stream. Each request goes to another node, members and spares alike. */
export class StreamClients {
  readonly #env: SimEnvironment;
  readonly #tally: Tally;
  readonly #random: SimRandom;
  readonly #positions = new Array<number>(READERS).fill(0);
  #nodes: () => readonly SimNode[];
  #publishing = PUBLISHERS;
  #isClosed = false;

  constructor(env: SimEnvironment, nodes: readonly SimNode[], tally: Tally) {
    this.#env = env;
    this.#tally = tally;
    this.#nodes = () => nodes;
    this.#random = env.streamOf("the stream");
  }

  /** Publishers stop when the fault phase ends, and readers at the end of `settle`. */
  start(): void {
    Promise.all([
      ...Array.from({ length: PUBLISHERS }, (_, nth) => this.#publish(`p${nth}`)),
      ...this.#positions.map((_, nth) => this.#read(nth)),
    ]).catch((error: unknown) => this.#env.world.end({ kind: "violation", error }));
  }

  async settle(
    members: () => readonly SimNode[],
    until: (what: string, isMet: () => boolean) => Promise<void>,
  ): Promise<void> {
    this.#nodes = members;
    await until("all publishers have ended", () => this.#publishing === 0);
    await until("readers have reached the end of the stream", () =>
      this.#positions.every((id) => id === this.#env.stream.topics.length),
    );
    this.#isClosed = true;
  }

  async #publish(name: string): Promise<void> {
    const { stream, isFaultPhase } = this.#env;
    for (let count = 0; isFaultPhase(); await this.#pause(THINK_MS)) {
      const node = this.#connect();
      if (node === null) continue;
      const topics = Array.from({ length: 1 + this.#random.below(4) }, () => `${name}/${++count}`);
      const messages = topics.map((topic) => ({
        topic,
        payload: Buffer.of(),
        details: Buffer.of(),
        isRetained: false,
      }));
      const before = stream.topics.length;
      const writing = node.service.step(
        { kind: "commit", reader: null, messages },
        {
          timeoutMs: TIMEOUT_MS,
        },
      );
      const end = await this.#tally.count("publish", node.process.whileAlive(writing)).catch(endOfWrite);
      if (end === "refused") stream.refused(topics);
      else if (end !== "unknown") stream.acknowledged(topics, before);
    }
    this.#publishing -= 1;
  }

  async #read(nth: number): Promise<void> {
    const { stream, isFaultPhase } = this.#env;
    // The second reader is slow, so that it loses messages.
    for (; !this.#isClosed; await this.#pause(isFaultPhase() ? 50 + 10 * nth * THINK_MS : 50)) {
      const node = this.#connect();
      const after = this.#positions[nth] ?? 0;
      // A process that dies never removes its abort listener, so a shared signal would collect them.
      const { signal } = new AbortController();
      const reading = node?.process.whileAlive(node.service.read({ after, waitMs: WAIT_MS, signal }));
      const page =
        reading &&
        (await this.#tally
          .count("page of the stream", reading)
          .catch((error) => this.#isClosed || endOfRead(error)));
      if (typeof page !== "object" || this.#isClosed) continue;
      stream.received(`stream reader ${nth}`, after, page);
      this.#positions[nth] = page.last;
    }
  }

  /** Returns null if the randomly chosen node is down. */
  #connect() {
    const nodes = this.#nodes();
    const process = nodes.length > 0 ? this.#random.pick(nodes).process : null;
    const service = process?.services({
      asSpare: this.#env.isFaultPhase() && this.#random.isTrue(SPARE_RATE),
    })?.stream;
    return process && service ? { process, service } : null;
  }

  #pause(msMax: number): Promise<void> {
    return new Promise((resolve) => this.#env.world.at(1 + msMax * this.#random.float(), NOBODY, resolve));
  }
}
