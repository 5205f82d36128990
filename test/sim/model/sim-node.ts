import { Violation } from "../checks/violation.ts";
import { StoreHang } from "../faults/store-hang.ts";
import { WrongResults } from "../faults/wrong-results.ts";
import { BoxScore } from "./box-score.ts";
import type { Machine, SimEnvironment } from "./machine.ts";
import { NodeData } from "./node-data.ts";
import { SimClock } from "./sim-clock.ts";
import { SimDiskSpace } from "./sim-disk-space.ts";
import { ProcessDied, SimProcess } from "./sim-process.ts";

const RESTART_MS_MIN = 50;
const RESTART_MS_MAX = 4_000;
/** How long a failed agent takes to exit. */
const CLOSING_MS_MIN = 0.1;
const CLOSING_MS_MAX = 500;

/** A machine with a disk and a clock, and at times a process that runs an agent's consensus on them. */
export class SimNode implements Machine {
  readonly number: number;
  readonly nodeId: string;
  readonly clock: SimClock;
  readonly env: SimEnvironment;
  readonly data: NodeData;
  /** True if the disk is lost or damaged, so that this member never returns. */
  isOut = false;
  readonly space: SimDiskSpace;
  readonly results: WrongResults;
  readonly hang = new StoreHang();
  readonly score: BoxScore;
  #process: SimProcess | null = null;
  #starts = 0;

  constructor(number: number, env: SimEnvironment) {
    this.number = number;
    this.env = env;
    this.nodeId = env.nodeIds[number] ?? "";
    this.data = new NodeData(this.nodeId, env.mix.objects.history);
    const { world, random, mix, streamOf, isFaultPhase } = env;
    const space = streamOf(`space ${number}`);
    this.space = new SimDiskSpace(space, () => isFaultPhase() && space.isTrue(mix.space.unreadableRate));
    this.results = new WrongResults({
      number,
      random: streamOf(`results ${number}`),
      rate: mix.results.wrongRate,
      // If two members computed different wrong results at once, the correct one could not be determined.
      mayErr: () => isFaultPhase() && env.replicas.areAlike,
    });
    this.score = new BoxScore(world, streamOf(`score ${number}`), mix.placement, isFaultPhase, this.space);
    this.clock = new SimClock(world, {
      rate: 1 + random.between(-1, 1) * mix.clock.driftMax,
      offsetMs: random.between(0, 1e6),
    });
  }

  get memberId(): string {
    return this.data.memberId;
  }

  /** Null while it is down. */
  get process(): SimProcess | null {
    return this.#process;
  }

  /** How many processes the node has started. */
  get starts(): number {
    return this.#starts;
  }

  get isUp(): boolean {
    return this.#process?.replica != null;
  }

  /** True if there is a quorum without this node. */
  get isSpare(): boolean {
    const { watch, lost } = this.env;
    return watch.hasQuorumWithout(new Set([...lost, this.memberId]));
  }

  /** True if the node is a voter, and its log and its databases are good enough for a leader. */
  get couldLead(): boolean {
    const { watch, replicas } = this.env;
    const status = this.#process?.replica?.status();
    if (status === undefined || !status.voters.includes(this.memberId) || !replicas.areAlike) return false;
    return status.replicaFault === null && status.lastIndex >= watch.commitIndex;
  }

  start(): void {
    if (this.#process !== null || this.isOut) return;
    this.#starts += 1;
    this.env.log(this.number, "starts");
    const process = new SimProcess(this, this.#starts);
    this.#process = process;
    const { world, random, mix, isFaultPhase } = this.env;
    if (isFaultPhase() && random.isTrue(mix.process.crashLoopRate)) {
      world.at(random.magnitude(0.1, 200), this.number, () => {
        if (this.#process === process && isFaultPhase())
          this.crash({ isPowerCut: random.isTrue(mix.process.powerCutRate) });
      });
    }
    process.run().catch((error: unknown) => this.processFailed(process.id, error));
  }

  /** Called when the process exits with an error. That is a violation unless an injected fault explains it. */
  processFailed(processId: string, error: unknown): void {
    const process = this.#process;
    if (error instanceof ProcessDied || process?.id !== processId) return;
    const { world, streamOf } = this.env;
    const reason = error instanceof Error ? error.message : String(error);
    this.env.log(this.number, `fails: ${reason}`);
    if (!process.hasReasonToFail(error)) {
      const violation = new Violation(`node ${this.number} failed without a fault: ${reason}`, {
        cause: error,
      });
      world.end({ kind: "violation", error: violation });
      return;
    }
    // The agent closes its parts one by one, and keeps sending and receiving meanwhile.
    const closingMs = streamOf(`closing ${this.number}`).magnitude(CLOSING_MS_MIN, CLOSING_MS_MAX);
    world.at(closingMs, this.number, () => {
      if (this.#process !== process) return;
      this.#end(false);
      this.#restartLater();
    });
  }

  /** The agent continues as a new member without data (`NodeLifecycle`). */
  memberRetired(processId: string): void {
    if (this.#process?.id !== processId) return;
    this.env.log(this.number, "was removed, and rejoins as a new member");
    this.env.lost.add(this.memberId);
    this.#end(false);
    this.env.replicas.gone(this.memberId);
    this.#becomeNew();
    this.#restartLater();
  }

  /** Simulates kill -9 or a power cut. The node restarts by itself. */
  crash({ isPowerCut }: { readonly isPowerCut: boolean }): void {
    if (this.#process === null) return;
    this.env.log(this.number, isPowerCut ? "loses power" : "is killed");
    this.#end(isPowerCut);
    this.#restartLater();
  }

  /** Stops gracefully and starts again. */
  async restart(): Promise<void> {
    const process = this.#process;
    if (process === null) return;
    this.env.log(this.number, "stops");
    await process.stop();
    if (this.#process !== process) return;
    this.#end(false);
    this.#restartLater();
  }

  /** Simulates a power cut after which the log is gone. The node keeps its identity. */
  loseLog(): void {
    this.env.log(this.number, "loses its log");
    this.env.lost.add(this.memberId);
    this.crash({ isPowerCut: true });
    this.data.loseLog();
  }

  /** Loses the disk for good, and this member with it. */
  lose(why: string): void {
    this.env.log(this.number, `is lost: ${why}`);
    this.env.lost.add(this.memberId);
    this.#end(true);
    this.env.replicas.gone(this.memberId);
    this.isOut = true;
  }

  /** Returns as a new member with an empty disk. */
  comeBack(): void {
    if (!this.isOut) return;
    this.#becomeNew();
    this.isOut = false;
    this.start();
  }

  #becomeNew(): void {
    this.data.renew();
    this.data.clear();
    this.data.hasJoined = false;
    this.data.rejoin = null;
  }

  #end(isPowerCut: boolean): void {
    const { network, random, onDown } = this.env;
    const process = this.#process;
    this.#process = null;
    network.attach(this.number, null);
    this.clock.wake();
    this.data.crash(random, isPowerCut);
    process?.died();
    onDown(this.number);
  }

  #restartLater(): void {
    const { world, random } = this.env;
    world.at(random.magnitude(RESTART_MS_MIN, RESTART_MS_MAX), this.number, () => this.start());
  }
}
