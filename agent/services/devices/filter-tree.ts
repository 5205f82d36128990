/** A trie of MQTT topic filters, with one topic level per node. A search visits only the nodes that match a prefix of the topic. */
export class FilterTree<Value> {
  #values: Set<Value> | null = null;
  #children: Map<string, FilterTree<Value>> | null = null;

  get isEmpty(): boolean {
    return !this.#values?.size && !this.#children?.size;
  }

  add(filter: string, value: Value): void {
    let node: FilterTree<Value> = this;
    for (const level of filter.split("/")) {
      node.#children ??= new Map();
      node = node.#children.getOrInsertComputed(level, () => new FilterTree());
    }
    node.#values ??= new Set();
    node.#values.add(value);
  }

  delete(filter: string, value: Value): void {
    this.#delete(filter.split("/"), value);
  }

  /** Returns the values of all filters that match `topic`, by the same rules as `matchesTopic`. */
  match(topic: string): ReadonlySet<Value> {
    const levels = topic.split("/");
    const found = new Set<Value>();
    const take = (node: FilterTree<Value> | undefined): void => {
      if (node !== undefined) for (const value of node.#values ?? []) found.add(value);
    };
    const visit = (node: FilterTree<Value> | undefined, depth: number): void => {
      if (node === undefined) return;
      const level = levels[depth];
      const children = node.#children;
      const allowsWildcard = depth > 0 || !topic.startsWith("$");
      if (allowsWildcard) take(children?.get("#"));
      if (level === undefined) take(node);
      else for (const key of allowsWildcard ? [level, "+"] : [level]) visit(children?.get(key), depth + 1);
    };
    visit(this, 0);
    return found;
  }

  #delete([level, ...rest]: readonly string[], value: Value): void {
    if (level === undefined) return void this.#values?.delete(value);
    const child = this.#children?.get(level);
    if (child === undefined) return;
    child.#delete(rest, value);
    if (child.isEmpty) this.#children?.delete(level);
  }
}
