import { APPLY_PATIENCE_MS, WRITTEN_BYTES_MAX } from "../../store/data/limits.ts";
import type { LogPosition, SqlStatement } from "../../store/data/types.ts";
import { hasSwitch } from "../../store/sql/sql-switches.ts";
import { mayWriteMuch, probesOf } from "../../store/sql/write-bound.ts";
import type { Store } from "../../store/store.ts";
import type { CommandDraft } from "../command-draft.ts";
import type { Consensus } from "../consensus/consensus.ts";

/** What a write may take on the leader when it is tried out; on a slower node it takes longer, but it ends. */
export const DRY_RUN_MS = 5_000;
/**
 * The same for an index over a large table and the like, which cannot be done in pieces: as long as its client waits for it, and so long
 * do the others.
 */
export const WHOLE_DRY_RUN_MS = 60_000;

export type SqlDraft = Extract<CommandDraft, { kind: "sql" }>;

/** Of a write that is tried out. */
interface DryRunLimits {
  readonly timeoutMs: number;
  /** How long others wait for it. */
  readonly patienceMs: number;
  /** What it may write. */
  readonly bytesMax: number;
}

interface DryRunRulesOptions {
  readonly consensus: { readonly raft: Pick<Consensus["raft"], "term" | "lastIndex" | "termAt"> };
  readonly store: Pick<Store, "data" | "triggerCost">;
  readonly appliedIndex: () => number;
}

/** Which writes the leader tries out before they enter the log, since they may take for ever, and how far they may go then. */
export class DryRunRules {
  readonly #options: DryRunRulesOptions;
  /** Until this one is applied, the store cannot say what a plain write may run besides. */
  #lastOfSchema: LogPosition = { index: 0, term: 0 };

  constructor(options: DryRunRulesOptions) {
    this.#options = options;
  }

  /** As far as is known now: once more is applied, it may be plain after all. */
  mustBeTried(draft: SqlDraft): boolean {
    const { isBounded, writes } = draft.traits;
    return !isBounded || mayWriteMuch(writes, this.#options.store.data) || this.#mayHaveTriggerCost(draft);
  }

  /** What spares a write the dry run that `mustBeTried` asks for: see `SqlCommand.probes`. Null if nothing does. */
  probesOf(draft: SqlDraft): readonly SqlStatement[] | null {
    if (!draft.traits.isBounded || this.#mayHaveTriggerCost(draft)) return null;
    return probesOf(draft.traits.writes, this.#options.store.data);
  }

  limitsOf(draft: SqlDraft): DryRunLimits {
    const { isBounded, mayChangeSchema, writes } = draft.traits;
    // An index runs no trigger, and checks no foreign key.
    const isIndex = writes.every(({ shape }) => shape.reach === "all");
    // A table that is made anew with foreign keys off cannot be filled piece by piece either.
    const isPlain = isBounded && (isIndex || !this.#hasTriggerCost(draft));
    const isWhole = mayChangeSchema && (isPlain || hasSwitch(draft));
    if (!isWhole)
      return { timeoutMs: DRY_RUN_MS, patienceMs: APPLY_PATIENCE_MS, bytesMax: WRITTEN_BYTES_MAX };
    // Who has the file has room for it once more: a copy from another node takes as much.
    const bytesMax = Math.max(WRITTEN_BYTES_MAX, this.#options.store.data.bytes);
    return { timeoutMs: WHOLE_DRY_RUN_MS, patienceMs: WHOLE_DRY_RUN_MS, bytesMax };
  }

  /** To be called for each write that has entered the log. */
  entered(draft: CommandDraft, position: LogPosition): void {
    const bringsDatabase = draft.kind === "load" && draft.piece === null;
    const mayChange = bringsDatabase || (draft.kind === "sql" && draft.traits.mayChangeSchema);
    if (mayChange) this.#lastOfSchema = position;
  }

  #mayHaveTriggerCost(draft: SqlDraft): boolean {
    const { raft } = this.#options.consensus;
    const next = this.#options.appliedIndex() + 1;
    // What the leaders before this one have put into the log may change the schema, too.
    const hasInherited = next <= raft.lastIndex && raft.termAt(next) !== raft.term;
    const hasOwn = this.#lastOfSchema.term === raft.term && next <= this.#lastOfSchema.index;
    return hasInherited || hasOwn || this.#hasTriggerCost(draft);
  }

  #hasTriggerCost({ traits }: SqlDraft): boolean {
    const { triggerCost } = this.#options.store;
    return triggerCost === "of-any-write" || (triggerCost === "of-removals" && traits.mayRemove);
  }
}
