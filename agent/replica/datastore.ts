import type { KvQuestion, Space } from "../store/data/kv.ts";
import type { KeyRange } from "../store/data/kv-messages.ts";
import type { ObjectQuestion } from "../store/data/objects.ts";
import type { AnswerTo, CommandResult, SqlStatement, StateAnswer } from "../store/data/types.ts";
import type { Store } from "../store/store.ts";
import type { CommandDraft } from "./command-draft.ts";
import type { Deadline } from "./deadline.ts";
import type { KvChanges } from "./kv-service.ts";
import type { ReadLevel } from "./sql-service.ts";

/**
 * The replicated data, from any node. Every request takes one of three ways, and only these know where it is served:
 *
 *     SQL, objects, key space, whole databases       translators (`services/`)
 *                 write   read   watch               `routedDatastore` waits for a cluster and chooses
 *          LocalDatastore       RemoteDatastore      this node's copy, or another's
 */
export interface Datastore {
  /** Has the leader replicate and apply a command, once. Rejects as `SqlService.execute` does. */
  write(command: CommandDraft, deadline: Deadline): Promise<CommandResult>;
  /** Asks a copy that has caught up as far as the level demands. Rejects as `SqlService.query` does, or with the code of a `KvError`. */
  read<Asked extends Question>(question: Asked, options: ReadOptions): Promise<AnswerTo<Asked, Answer>>;
  /**
   * The next page of changes from revision `from` on. It is empty if none came in time. Nothing is kept between two calls, so a watcher may
   * be as slow as it likes. Rejects with `not-serving` or `stopping`: go on through another node.
   */
  watch(filter: WatchFilter, from: number, options: WatchOptions): Promise<KvChanges>;
}

export type Question =
  | ObjectQuestion
  | KvQuestion
  | { readonly kind: "query"; readonly statements: readonly SqlStatement[] }
  | { readonly kind: "revision"; readonly space: Space }
  /** What a write that drops tables must know. */
  | { readonly kind: "tables" }
  /** Works on the files of this node, so no other node can answer it. */
  | { readonly kind: "files"; readonly use: (store: StoreFiles) => Promise<void> };

export type StoreFiles = Pick<Store, "backUp" | "openCurrentSnapshot" | "vacuum">;

export type Answer =
  | StateAnswer
  | { readonly kind: "query"; readonly results: CommandResult }
  | { readonly kind: "revision"; readonly revision: number }
  /** See `WriteContext`. */
  | {
      readonly kind: "tables";
      readonly actingOnDelete: readonly string[];
      readonly hasSequences: boolean;
    }
  | { readonly kind: "files" };

export interface ReadOptions {
  readonly level: ReadLevel;
  readonly deadline: Deadline;
  /** Aborted once nobody waits for the answer: a query on this node ends then. */
  readonly unwanted?: AbortSignal | undefined;
}

export interface WatchFilter {
  readonly space: Space;
  readonly range: KeyRange;
}

export interface WatchOptions {
  /** If there is nothing yet, the wait for it ends here at the latest. */
  readonly deadline: Deadline;
  /** Ends the wait. */
  readonly signal: AbortSignal;
}

/** The page of a watcher that has seen everything before `from`, and is told no more. */
export function noChanges(from: number): KvChanges {
  return { changes: [], revision: from - 1, compactedRevision: null };
}

/** Who serves the writes and the reads that come to this node. */
export interface Servers {
  readonly writer: Datastore;
  readonly reader: Datastore;
}

/** `whenServed` waits until this node belongs to a cluster, if it does not yet. It rejects at the deadline, and never throws. */
export function routedDatastore(whenServed: (deadline: Deadline) => Servers | Promise<Servers>): Datastore {
  const route = <T>(deadline: Deadline, ask: (servers: Servers) => Promise<T>): Promise<T> => {
    const servers = whenServed(deadline);
    return servers instanceof Promise ? servers.then(ask) : ask(servers);
  };
  return {
    write: (command, deadline) => route(deadline, ({ writer }) => writer.write(command, deadline)),
    read: (question, options) => route(options.deadline, ({ reader }) => reader.read(question, options)),
    watch: (filter, from, options) =>
      route(options.deadline, ({ reader }) => reader.watch(filter, from, options)),
  };
}
