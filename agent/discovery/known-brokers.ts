import type { Clock } from "../platform/clock.ts";
import { readWholeFile, replaceWholeFile } from "../platform/files/atomic-file.ts";
import type { Directory } from "../platform/files/directory.ts";
import type { Logger } from "../platform/logger.ts";

const FILE = "peers.json";
/** Between two writes at least: nodes that come and go must not wear an SD card. */
const WRITE_INTERVAL_MS = 300_000;
const BROKERS_MAX = 16;
const NODE_ID = /^[0-9a-f]{32}$/;
/** A wildcard is where a broker listens, not where it is. */
const BROKER_URL = /^mqtts?:\/\/(?!0\.0\.0\.0|\[::\])[^\s/?#@]{1,255}$/;

/**
 * Where the brokers of the other nodes were last, kept in `peers.json` for the next start: `{"NODE": "mqtts://HOST:PORT"}`.
 * It is a hint. Nothing depends on its being there, or true.
 */
export class KnownBrokers {
  readonly #directory: Directory;
  readonly #clock: Clock;
  readonly #logger: Logger;
  /** By node id, those that were up last first. */
  #brokers: ReadonlyMap<string, string>;
  #written: string;
  #seen: string;
  #triedMs = Number.NEGATIVE_INFINITY;
  #writing: Promise<void> = Promise.resolve();
  #isWriting = false;
  #hasFailed = false;

  private constructor(
    options: { readonly directory: Directory; readonly clock: Clock; readonly logger: Logger },
    brokers: ReadonlyMap<string, string>,
  ) {
    this.#directory = options.directory;
    this.#clock = options.clock;
    this.#logger = options.logger;
    this.#brokers = brokers;
    this.#written = format(brokers);
    this.#seen = this.#written;
  }

  /** With what an earlier start has left; a damaged file counts as none. */
  static async open(options: {
    readonly directory: Directory;
    readonly clock: Clock;
    readonly logger: Logger;
  }): Promise<KnownBrokers> {
    return new KnownBrokers(options, await read(options.directory, options.logger));
  }

  /** URLs by node id, those that were up last first. */
  get all(): ReadonlyMap<string, string> {
    return this.#brokers;
  }

  /** These nodes are not looked for any more. */
  forget(nodeIds: readonly string[]): void {
    this.#brokers = new Map([...this.#brokers].filter(([nodeId]) => !nodeIds.includes(nodeId)));
  }

  /**
   * Takes the brokers of the nodes that are up, by node id; call it every few seconds. Those of others are kept, too, and have half of the
   * room: the last node to stop sees nobody, and one half of a cluster only itself. Writes what has changed, once it is the same in two calls.
   */
  note(up: ReadonlyMap<string, string>): void {
    const gone = [...this.#brokers].filter(([nodeId]) => !up.has(nodeId));
    const here = [...up].filter(isSound).slice(0, BROKERS_MAX - Math.min(gone.length, BROKERS_MAX / 2));
    this.#brokers = new Map([...here, ...gone].slice(0, BROKERS_MAX));
    const text = format(this.#brokers);
    const isSettled = text === this.#seen;
    this.#seen = text;
    const isDue = this.#clock.nowMs() >= this.#triedMs + WRITE_INTERVAL_MS && !this.#isWriting;
    if (isSettled && isDue && text !== this.#written) this.#writing = this.#write(text);
  }

  /** Resolves when nothing is being written any more. */
  written(): Promise<void> {
    return this.#writing;
  }

  async #write(text: string): Promise<void> {
    this.#triedMs = this.#clock.nowMs();
    this.#isWriting = true;
    try {
      await replaceWholeFile(this.#directory, FILE, Buffer.from(text));
      this.#written = text;
      this.#hasFailed = false;
    } catch (error) {
      if (!this.#hasFailed) this.#logger.log("warn", `Failed to write ${FILE}.`, { reason: error });
      this.#hasFailed = true;
    }
    this.#isWriting = false;
  }
}

async function read(directory: Directory, logger: Logger): Promise<ReadonlyMap<string, string>> {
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
  if (typeof value !== "object" || !brokers.every(isSound))
    throw new SyntaxError("The file is not a valid list of brokers.");
  return new Map(brokers.slice(0, BROKERS_MAX));
}

function isSound(broker: readonly [nodeId: string, url: unknown]): broker is readonly [string, string] {
  const [nodeId, url] = broker;
  return NODE_ID.test(nodeId) && typeof url === "string" && BROKER_URL.test(url);
}

/** The same for the same brokers, in whatever order. */
function format(brokers: ReadonlyMap<string, string>): string {
  return `${JSON.stringify(Object.fromEntries([...brokers].sort(([a], [b]) => (a < b ? -1 : 1))), null, 2)}\n`;
}
