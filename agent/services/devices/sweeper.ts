import type { Bus } from "../../core/bus/bus.ts";
import type { StreamService } from "../../core/datastore/stream-service.ts";
import type { AccessTokens } from "../../core/security/access-tokens.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Service } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Task } from "../../platform/async/scope.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { type BrokerPresence, findBrokers } from "./brokers.ts";

/** The intervals between two looks at the agenda: at a site that has devices, and at one that has none. */
const BUSY_MS = 1_000;
const IDLE_MS = 60_000;
/** A token counts as revoked once it has been missing for this long, because this node may hear of a new one a little late. */
const REVOKED_MS = 10_000;
const TIMEOUT = { timeoutMs: 10_000 };

interface SweeperOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly stream: Pick<StreamService, "agenda" | "step">;
  readonly bus: Pick<Bus, "peers">;
  readonly access: Pick<AccessTokens, "isRevoked">;
  readonly clusterId: () => string | null;
  /** The broker on this box, or null if there is none. */
  readonly broker: { presence(): BrokerPresence | null } | null;
}

/**
 * Asks the store for a sweep when one is needed: see `StreamStep`. It works on the leader, whose clock is the log's. It runs even if this
 * box serves no devices, because the only box that did may have died.
 */
export class Sweeper implements Service {
  readonly #options: SweeperOptions;
  readonly #task: Task;
  #isLeader = false;
  /** The accounts that have no token, each with the time since when. */
  #missingMs: ReadonlyMap<string, number> = new Map();

  constructor(options: SweeperOptions) {
    this.#options = options;
    this.#task = options.scope.every(IDLE_MS, () =>
      this.#sweep().catch((reason: unknown) => {
        options.logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot check the MQTT wills yet.", {
          reason,
        });
        return BUSY_MS;
      }),
    );
  }

  onStatus({ raft }: AgentStatus): void {
    const isLeader = raft.role === "leader";
    if (!isLeader) this.#missingMs = new Map();
    else if (!this.#isLeader || this.#brokers.length > 0) this.#task.wake();
    this.#isLeader = isLeader;
  }

  get #brokers(): readonly string[] {
    const { bus, clusterId, broker } = this.#options;
    return [broker?.presence(), ...findBrokers(bus, clusterId()).values()].flatMap((each) => each?.id ?? []);
  }

  /** Resolves with the delay until the next run. */
  async #sweep(): Promise<number> {
    const { stream, access, clock } = this.#options;
    if (!this.#isLeader) return IDLE_MS;
    const agenda = await stream.agenda({ level: "applied", ...TIMEOUT });
    const brokers = this.#brokers;
    const nowMs = clock.nowMs();
    const missing = agenda.accounts.filter((name) => name !== "" && access.isRevoked(name));
    this.#missingMs = new Map(missing.map((name) => [name, this.#missingMs.get(name) ?? nowMs]));
    const revoked = [...this.#missingMs].flatMap(([name, sinceMs]) =>
      nowMs - sinceMs >= REVOKED_MS ? name : [],
    );
    const hasChanged = agenda.brokers.some(([id, isRunning]) => isRunning !== brokers.includes(id));
    const leftMs = (agenda.dueMs ?? Infinity) - clock.wallMs();
    if (hasChanged || revoked.length > 0 || leftMs <= 0)
      await stream.step({ kind: "sweep", brokers, revoked }, TIMEOUT);
    return brokers.length + agenda.brokers.length + missing.length > 0 || leftMs < IDLE_MS
      ? BUSY_MS
      : IDLE_MS;
  }
}
