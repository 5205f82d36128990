interface LruOptions<Value> {
  readonly countMax: number;
  readonly sizeMax: number;
  /** Called for each value that leaves the cache for any reason, including a call to `clear`. */
  readonly onEvict?: (value: Value) => void;
}

/** A cache that is bounded by entry count and total size, and evicts the least recently used entries. */
export class LruCache<Value> {
  readonly #options: LruOptions<Value>;
  /** In the order of use, oldest first. */
  readonly #entries = new Map<string, { readonly value: Value; readonly size: number }>();
  #size = 0;

  constructor(options: LruOptions<Value>) {
    this.#options = options;
  }

  get(key: string): Value | undefined {
    const entry = this.#entries.get(key);
    if (entry === undefined) return undefined;
    this.#entries.delete(key);
    this.#entries.set(key, entry);
    return entry.value;
  }

  /** A value larger than the whole cache is evicted immediately. */
  set(key: string, value: Value, size: number): void {
    this.delete(key);
    this.#entries.set(key, { value, size });
    this.#size += size;
    for (const oldest of this.#entries.keys()) {
      if (this.#entries.size <= this.#options.countMax && this.#size <= this.#options.sizeMax) break;
      this.delete(oldest);
    }
  }

  delete(key: string): void {
    const entry = this.#entries.get(key);
    if (entry === undefined) return;
    this.#entries.delete(key);
    this.#size -= entry.size;
    this.#options.onEvict?.(entry.value);
  }

  clear(): void {
    for (const key of this.#entries.keys()) this.delete(key);
  }
}

/** Bounds a map or set by deleting the entry that was added first. Call it after each addition. */
export function dropOldest<Key>(entries: Map<Key, unknown> | Set<Key>, countMax: number): void {
  if (entries.size <= countMax) return;
  const [oldest] = entries.keys();
  if (oldest !== undefined) entries.delete(oldest);
}
