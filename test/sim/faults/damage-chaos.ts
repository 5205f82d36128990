import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import type { FaultMix } from "./fault-mix.ts";
import { MEDIUM_FAULTS } from "./medium-damage.ts";

/** Damages the data of nodes, but only as much as the cluster can tolerate. */
export class DamageChaos {
  readonly #random: SimRandom;
  readonly #silentRandom: SimRandom;
  readonly #mix: FaultMix;

  constructor(random: SimRandom, silentRandom: SimRandom, mix: FaultMix) {
    this.#random = random;
    this.#silentRandom = silentRandom;
    this.#mix = mix;
  }

  /** Call this before the node crashes. */
  crashing(node: SimNode): void {
    const { process, damage } = this.#mix;
    const { data, env } = node;
    if (this.#random.isTrue(process.rotRate) && this.#canLose(node)) {
      data.mediumFault = this.#random.pick(MEDIUM_FAULTS);
      env.lost.add(node.memberId);
    }
    // If the databases are the only evidence that the log is damaged, damaging them too would be undetectable.
    if (this.#random.isTrue(damage.databaseRate) && this.#canLose(node) && !data.hasLostEnd) {
      data.files.isDamaged = true;
      env.lost.add(node.memberId);
    }
  }

  /** Flips a bit on a node that is up or down. Half of the time that is the leader, which serves most snapshots. */
  flip(nodes: readonly SimNode[]): void {
    const leaders = nodes.filter(({ process }) => process?.replica?.leadership.isLeader);
    const isOfThem = leaders.length > 0 && this.#silentRandom.isTrue(0.5);
    const node = this.#silentRandom.pick(isOfThem ? leaders : nodes);
    const { data, env } = node;
    // A flip in an incoming snapshot is a matter for the snapshot's checksum.
    if (!this.#canLose(node) || data.hasLostEnd || data.files.isSwapping) return;
    const file = this.#silentRandom.pick([data.files.app, data.files.state]);
    file.flip(`${this.#silentRandom.below(1e9)}`);
    env.lost.add(node.memberId);
    env.log(node.number, `a bit flips in the ${file.kind} database`);
  }

  wipe(node: SimNode): void {
    if (!this.#canLose(node)) return;
    if (this.#random.isTrue(this.#mix.damage.logOnlyRate)) node.loseLog();
    else node.lose("its disk is wiped");
  }

  /** In every configuration that may be in force, a majority of the voters must keep their data. */
  #canLose({ memberId, isOut, env }: SimNode): boolean {
    return !isOut && env.watch.hasQuorumWithout(new Set([...env.lost, memberId]));
  }
}
