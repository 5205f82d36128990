import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";

const NONE_SPARED_RATE = 0.2;

export interface DamageDrillOptions {
  readonly random: SimRandom;
  /** Of the nodes that are well and belong to the cluster. */
  readonly members: () => readonly SimNode[];
  /** These are all that belong to it, and no other can build a copy from its log. */
  readonly hasAll: () => boolean;
  /** Resolves when it holds, in the time that there is. */
  readonly until: (what: string, isMet: () => boolean) => Promise<void>;
  readonly log: (text: string) => void;
}

/**
 * When all is well bits flip in several copies at once, maybe in all but one. However many they are, and whoever leads: each must be
 * replaced by a whole one, and no member may leave for it. Where all members are there, they may flip in every copy: then the leader's is
 * as good as any.
 */
export async function drillDamage(options: DamageDrillOptions): Promise<void> {
  const { random, members, hasAll, until, log } = options;
  // What had flipped in bad times may not be found yet: then the one that is to stay whole would not be. And bits that flip within a copy
  // that comes are for its checksum to find (seed 7734).
  const isSound = ({ data: { files } }: SimNode) => !files.isFlipped && !files.isSwapping;
  await until("what was damaged is mended", () => members().every(isSound));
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
  // A change that was under way when all was healed may vote some of them out.
  const stillMembers = () => members().filter((node) => damaged.includes(node));
  await until("all copies are whole again", () =>
    stillMembers().every(
      ({ data, process }) => !data.files.isFlipped && process?.replica?.status().replicaFault === null,
    ),
  );
}
