/**
 * Checks that a history of transactions is strictly serializable, by the method of Elle (Kingsbury and Alvaro, 2020). Transactions append
 * unique values to lists, and read whole lists. The longest read of a list then gives the order of its writes. From that follows which
 * transaction must precede which, and the history is strictly serializable if that graph has no cycle.
 */

export type ListStep =
  | { readonly kind: "append"; readonly key: string; readonly value: string }
  | { readonly kind: "read"; readonly key: string; readonly list: readonly string[] };

export interface ListTransaction {
  readonly name: string;
  readonly called: number;
  /** When the client learned the outcome. */
  readonly ended: number;
  readonly outcome: "committed" | "aborted" | "unknown";
  readonly steps: readonly ListStep[];
}

/** What a transaction saw of the other transactions' writes. */
interface Read {
  readonly reader: ListTransaction;
  readonly key: string;
  readonly list: readonly string[];
}

class Anomaly extends Error {}

/** Describes the first anomaly, or returns null. The reads of an aborted transaction must be serializable, too. */
export function findAnomaly(history: readonly ListTransaction[]): string | null {
  try {
    const reads = history.flatMap(readsOf);
    const graph = new Graph();
    const seen = new Set(reads.flatMap(({ list }) => list));
    const isApplied = ({ outcome, steps }: ListTransaction): boolean =>
      outcome === "committed" ||
      (outcome === "unknown" && steps.some((step) => step.kind === "append" && seen.has(step.value)));
    const applied = history.filter(isApplied);
    for (const key of new Set(history.flatMap(({ steps }) => steps.map((step) => step.key))))
      addDependencies(
        graph,
        key,
        applied,
        reads.filter((read) => read.key === key),
      );
    addRealTime(graph, history);
    const cycle = graph.findCycle().filter((node) => typeof node === "object");
    return cycle.length === 0
      ? null
      : `these transactions must each precede the next, in a cycle:\n${cycle.map((each) => JSON.stringify(each)).join("\n")}`;
  } catch (error) {
    if (error instanceof Anomaly) return error.message;
    throw error;
  }
}

function readsOf(reader: ListTransaction): readonly Read[] {
  return reader.steps.flatMap((step, nth) => {
    if (step.kind !== "read") return [];
    const own = appendsOf(reader.steps.slice(0, nth), step.key);
    const end = step.list.length - own.length;
    if (end < 0 || `${step.list.slice(end)}` !== `${own}`)
      throw new Anomaly(
        `${reader.name} read ${step.list} from ${step.key}, which does not end with its own ${own}`,
      );
    return { reader, key: step.key, list: step.list.slice(0, end) };
  });
}

function appendsOf(steps: readonly ListStep[], key: string): readonly string[] {
  return steps.flatMap((step) => (step.kind === "append" && step.key === key ? step.value : []));
}

function addDependencies(
  graph: Graph,
  key: string,
  applied: readonly ListTransaction[],
  reads: readonly Read[],
): void {
  const order = reads.reduce<readonly string[]>(
    (longest, { list }) => (list.length > longest.length ? list : longest),
    [],
  );
  const unseen = new Map(
    applied.flatMap((writer) => appendsOf(writer.steps, key).map((value) => [value, writer] as const)),
  );
  const writers = order.map((value) => {
    const writer = unseen.get(value);
    if (writer === undefined)
      throw new Anomaly(`${key} holds ${value} twice, or although its transaction did not commit`);
    unseen.delete(value);
    return writer;
  });
  const after = (length: number): readonly ListTransaction[] =>
    length < writers.length ? writers.slice(length, length + 1) : [...unseen.values()];
  for (const [nth, writer] of writers.entries()) for (const next of after(nth + 1)) graph.add(writer, next);
  for (const { reader, list } of reads) {
    if (list.some((value, nth) => value !== order[nth]))
      throw new Anomaly(`${reader.name} read ${list} from ${key}, but another transaction read ${order}`);
    const writer = writers[list.length - 1];
    if (writer !== undefined) graph.add(writer, reader);
    for (const next of after(list.length)) graph.add(reader, next);
  }
}

/** Links the transactions through a chain of points in time, which needs only two edges for each. */
function addRealTime(graph: Graph, history: readonly ListTransaction[]): void {
  const events = history.flatMap((each) => [
    { time: each.called, isEnd: false, each },
    ...(each.outcome === "unknown" ? [] : [{ time: each.ended, isEnd: true, each }]),
  ]);
  events.sort((a, b) => a.time - b.time || Number(a.isEnd) - Number(b.isEnd));
  for (const [point, { isEnd, each }] of events.entries()) {
    graph.add(point, point + 1);
    if (isEnd) graph.add(each, point);
    else graph.add(point, each);
  }
}

type Node = ListTransaction | number;

class Graph {
  readonly #before = new Map<Node, Set<Node>>();
  readonly #after = new Map<Node, Set<Node>>();

  add(first: Node, second: Node): void {
    if (first === second) return;
    this.#after.set(first, (this.#after.get(first) ?? new Set()).add(second));
    this.#before.set(second, (this.#before.get(second) ?? new Set()).add(first));
  }

  /** Removes the nodes that nothing precedes (Kahn's algorithm). From any node that is left, walking backwards leads into a cycle. */
  findCycle(): readonly Node[] {
    const free = [...this.#after.keys()].filter((node) => !this.#before.has(node));
    for (const node of free)
      for (const next of this.#after.get(node) ?? []) {
        const before = this.#before.get(next);
        before?.delete(node);
        if (before?.size === 0 && this.#before.delete(next)) free.push(next);
      }
    const path = new Set<Node>();
    let [node] = this.#before.keys();
    for (; node !== undefined && !path.has(node); [node] = this.#before.get(node) ?? []) path.add(node);
    return node === undefined ? [] : [...path].slice([...path].indexOf(node)).reverse();
  }
}
