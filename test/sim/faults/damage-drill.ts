import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";

const NONE_SPARED_RATE = 0.2;

export interface DamageDrillOptions {
  readonly random: SimRandom;
  /** Returns the healthy members of the cluster. */
  readonly members: () => readonly SimNode[];
  /** True if those are all of the members, and no other node can build a replica from the log. */
  readonly hasAll: () => boolean;
  /** Resolves once the condition holds. The run fails if that takes too long. */
  readonly until: (what: string, isMet: () => boolean) => Promise<void>;
  readonly log: (text: string) => void;
}

/**
 * Flips bits in several replicas of the healthy cluster at once, possibly in all but one. Each must be replaced by an intact one, whichever
 * member leads, and no member may be removed. If all members are present, every replica may be damaged. The leader's is then as good as
 * any.
 */
export async function drillDamage(options: DamageDrillOptions): Promise<void> {
  const { random, members, hasAll, until, log } = options;
  // Wait for flips from the fault phase to be repaired, or the replica that is meant to stay intact may not be. Also wait for snapshot
  // installs: a flip in an incoming snapshot is a matter for its checksum (seed 7734).
  const isSound = ({ data: { files } }: SimNode) => !files.isFlipped && !files.isSwapping;
  await until("earlier damage is repaired", () => members().every(isSound));
  const all = members();
  const whole = random.pick(all);
  const others = all.filter((node) => node !== whole);
  const first = others.length === 0 ? null : random.pick(others);
  const isNoneSpared = others.length > 0 && hasAll() && random.isTrue(NONE_SPARED_RATE);
  const damaged = isNoneSpared ? all : others.filter((node) => node === first || random.isTrue(0.7));
  for (const { number, data } of damaged) {
    const file = random.pick([data.files.app, data.files.state]);
    file.flip(`drilled ${random.below(1e9)}`);
    log(`a bit flips in the ${file.kind} database of node ${number}`);
  }
  // A change that was in flight at healing may remove some of them.
  const stillMembers = () => members().filter((node) => damaged.includes(node));
  await until("all replicas are intact again", () =>
    stillMembers().every(
      ({ data, process }) => !data.files.isFlipped && process?.replica?.status().replicaFault === null,
    ),
  );
}
