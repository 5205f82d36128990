import type { SealFault } from "../seal/seal.ts";

/** A node that uses this cluster's name with a different cluster key. Either side may also have no key. */
export interface UnheardNode {
  readonly nodeId: string;
  readonly fault: Exclude<SealFault, "misdirected" | "malformed">;
}

/** The limit is per broker, so that forged nodes on one broker cannot hide the nodes on another. */
const UNHEARD_MAX = 32;

/** A raw presence message that could not be decrypted. */
interface UnheardPresence extends UnheardNode {
  readonly broker: string;
  /** Null if the node runs the broker itself, and refused the connection. */
  readonly payload: Buffer | null;
}

/** Tracks the nodes whose presence this node cannot decrypt. This is only a hint for operators, because anyone can forge such messages. */
export class UnheardNodes {
  readonly #words = new Map<string, UnheardPresence>();

  get all(): readonly UnheardNode[] {
    const faults = new Map([...this.#words.values()].map(({ nodeId, fault }) => [nodeId, fault] as const));
    return [...faults].map(([nodeId, fault]) => ({ nodeId, fault }));
  }

  /** The messages are kept so that a new key can decrypt them, because brokers do not send them again. */
  get words(): readonly UnheardPresence[] {
    return [...this.#words.values()];
  }

  /** Records a message. Members of the cluster (`isMember`) are exempt from the limit. */
  note(word: UnheardPresence, isMember: boolean): void {
    const { nodeId, broker, payload } = word;
    const ofBroker = [...this.#words.values()].filter((known) => known.broker === broker);
    if (!isMember && ofBroker.length >= UNHEARD_MAX) return;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    this.#words.set(`${nodeId} ${broker}`, { ...word, payload: payload && Buffer.from(payload) });
  }

  /** Call this when the broker delivers a newer message about the node. */
  forget(broker: string, nodeId: string): void {
    this.#words.delete(`${nodeId} ${broker}`);
  }

  forgetBroker(broker: string): void {
    for (const [key, word] of this.#words) if (word.broker === broker) this.#words.delete(key);
  }
}
