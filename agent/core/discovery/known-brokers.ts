import type { Context } from "../../platform/async/context.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";

const FILE = "peers.json";
/** The minimum time between writes, so that flapping nodes do not wear out an SD card. */
const WRITE_INTERVAL_MS = 300_000;
const BROKERS_MAX = 16;
const NODE_ID = /^[0-9a-f]{32}$/;
/** Rejects wildcard hosts, which are valid for listening but not for connecting. */
const BROKER_URL = /^mqtts?:\/\/(?!0\.0\.0\.0|\[::\])[^\s/?#@]{1,255}$/;

interface KnownBrokersOptions extends Pick<Context, "clock" | "logger"> {
  /** The directory that contains `peers.json`. */
  readonly directory: Directory;
}

/**
 * The last known broker URLs of the other nodes, saved in `peers.json` for the next start: `{"NODE": "mqtts://HOST:PORT"}`. The file is
 * only a hint, and may be missing or wrong.
 */
export class KnownBrokers {
  readonly #options: KnownBrokersOptions;
  /** The URLs by node ID, most recently seen first. */
  #brokers: ReadonlyMap<string, string>;
  #written: string;
  #seen: string;
  #triedMs = Number.NEGATIVE_INFINITY;
  #writing: Promise<void> | null = null;
  #hasFailed = false;

  private constructor(options: KnownBrokersOptions, brokers: ReadonlyMap<string, string>) {
    this.#options = options;
    this.#brokers = brokers;
    this.#written = format(brokers);
    this.#seen = this.#written;
  }

  /** Loads the saved URLs. A corrupt file is treated as empty. */
  static async open(options: KnownBrokersOptions): Promise<KnownBrokers> {
    return new KnownBrokers(options, await read(options));
  }

  /** The URLs by node ID, most recently seen first. */
  get all(): ReadonlyMap<string, string> {
    return this.#brokers;
  }

  forget(nodeIds: readonly string[]): void {
    this.#brokers = new Map([...this.#brokers].filter(([nodeId]) => !nodeIds.includes(nodeId)));
  }

  /**
   * Records the brokers of the nodes that are up. Call this every few seconds. A change is saved once two consecutive calls give the same
   * list. Nodes that are down stay in the list, and up to half of the entries are reserved for them. If they were dropped, the last node to
   * stop would forget all its peers, and each side of a partition would forget the other side.
   */
  note(up: ReadonlyMap<string, string>): void {
    const gone = [...this.#brokers].filter(([nodeId]) => !up.has(nodeId));
    const here = [...up].filter(isValid).slice(0, BROKERS_MAX - Math.min(gone.length, BROKERS_MAX / 2));
    this.#brokers = new Map([...here, ...gone].slice(0, BROKERS_MAX));
    const text = format(this.#brokers);
    const isSettled = text === this.#seen;
    this.#seen = text;
    const isDue = this.#options.clock.nowMs() >= this.#triedMs + WRITE_INTERVAL_MS && this.#writing === null;
    if (isSettled && isDue && text !== this.#written) this.#writing = this.#write(text);
  }

  /** Resolves when the pending write has finished. */
  async written(): Promise<void> {
    await this.#writing;
  }

  async #write(text: string): Promise<void> {
    this.#triedMs = this.#options.clock.nowMs();
    try {
      await replaceWholeFile(this.#options.directory, FILE, Buffer.from(text));
      this.#written = text;
      this.#hasFailed = false;
    } catch (error) {
      if (!this.#hasFailed) this.#options.logger.log("warn", `Failed to write ${FILE}.`, { reason: error });
      this.#hasFailed = true;
    }
    this.#writing = null;
  }
}

async function read({ directory, logger }: KnownBrokersOptions): Promise<ReadonlyMap<string, string>> {
  try {
    const bytes = await readWholeFile(directory, FILE);
    return bytes === null ? new Map() : parse(JSON.parse(bytes.toString("utf8")));
  } catch (error) {
    logger.log("warn", `Failed to read ${FILE}. The file will be replaced.`, { reason: error });
    return new Map();
  }
}

function parse(value: unknown): ReadonlyMap<string, string> {
  const brokers: readonly (readonly [string, unknown])[] = Object.entries(value ?? {});
  if (typeof value !== "object" || !brokers.every(isValid))
    throw new SyntaxError("The file is not a valid list of brokers.");
  return new Map(brokers.slice(0, BROKERS_MAX));
}

function isValid(broker: readonly [nodeId: string, url: unknown]): broker is readonly [string, string] {
  const [nodeId, url] = broker;
  return NODE_ID.test(nodeId) && typeof url === "string" && BROKER_URL.test(url);
}

/** Serializes the brokers in sorted order, so that equal maps give equal text. */
function format(brokers: ReadonlyMap<string, string>): string {
  return `${JSON.stringify(Object.fromEntries([...brokers].sort(([a], [b]) => (a < b ? -1 : 1))), null, 2)}\n`;
}
