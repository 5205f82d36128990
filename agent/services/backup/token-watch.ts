import { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import { isAppToken } from "../../core/datastore/services/restore-objects.ts";
import { TOKEN_KIND } from "../../core/store/data/saved-objects.ts";
import type { Context } from "../../platform/async/context.ts";

const TOKENS_MAX = 1_000;
/** No token has this revision. */
const UNKNOWN = 0;

export interface TokenWatchOptions extends Pick<Context, "scope" | "logger"> {
  readonly objects: Pick<ObjectsService, "list" | "changes">;
  readonly clusterId: () => string | null;
}

/** Tells whether a backup holds an access token that has been revoked since, and so must be followed by another. */
export class TokenWatch {
  /** Each token's revision, or null for one that no restore brings back. */
  readonly #mirror: ObjectMirror<number | null>;
  readonly #onCreated = new Set<(revision: number) => void>();

  constructor(options: TokenWatchOptions, onChanged: () => void) {
    this.#mirror = new ObjectMirror({
      ...options,
      kind: TOKEN_KIND,
      limit: TOKENS_MAX,
      read: ({ name, body, revision }) => {
        if (isAppToken(name, body)) return null;
        for (const listener of this.#onCreated) listener(revision);
        return revision;
      },
    });
    this.#mirror.onChanged(onChanged);
  }

  /** The revisions of the present tokens. */
  get revisions(): readonly number[] {
    return (
      this.#mirror.all
        ?.values()
        .filter((each) => each !== null)
        .toArray() ?? [UNKNOWN]
    );
  }

  /** Runs `backUp`, and adds the revisions of all tokens that the backup may hold to its result. */
  async during<T extends object>(
    backUp: () => Promise<T>,
  ): Promise<T & { readonly tokens: readonly number[] }> {
    const seen = new Set(this.#mirror.all === null ? [] : this.revisions);
    const note = (revision: number): void => void seen.add(revision);
    this.#onCreated.add(note);
    try {
      const result = await backUp();
      return { ...result, tokens: this.#mirror.all === null ? [UNKNOWN] : [...seen].slice(-TOKENS_MAX) };
    } finally {
      this.#onCreated.delete(note);
    }
  }

  isAnyRevoked(tokens: readonly number[]): boolean {
    return this.#mirror.all !== null && !new Set(tokens).isSubsetOf(new Set(this.revisions));
  }
}
