import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import type { MediumFault } from "../faults/medium-damage.ts";
import { WriteMemory } from "../faults/write-memory.ts";
import { ModelFiles } from "./model-files.ts";
import type { HistoryLimits } from "./model-objects.ts";
import type { SimRandom } from "./sim-random.ts";

/** A node's progress in rejoining as a new member (`DataDirectory`). */
export type RejoinStage = "emptying" | "empty" | "begun";

/** A node's persistent state: its log, its databases and its member ID. It outlives the node's processes. */
export class NodeData {
  readonly #nodeId: string;
  readonly #history: HistoryLimits;
  #incarnation = 1;
  disk = new MemoryDirectory();
  files: ModelFiles;
  writes = new WriteMemory();
  /** True once the member has a log and has sent messages. From then on the log must never be found empty. */
  hasJoined = false;
  rejoin: RejoinStage | null = null;
  /** Set if the medium is bad, so that the log may be found corrupt. Each start damages another part of it. */
  mediumFault: MediumFault | null = null;
  /** True if the log has lost its end, and only the databases reveal that. */
  hasLostEnd = false;
  isLogLost = false;

  constructor(nodeId: string, history: HistoryLimits) {
    this.#nodeId = nodeId;
    this.#history = history;
    this.files = new ModelFiles(history);
  }

  get memberId(): string {
    return memberIdOf(this.#nodeId, String(this.#incarnation).padStart(8, "0"));
  }

  get mayBeBlank(): boolean {
    return !this.hasJoined || this.rejoin === "empty";
  }

  /** Gives the node a new member ID. */
  renew(): void {
    this.#incarnation += 1;
  }

  clear(): void {
    this.#clearLog();
    this.renewFiles();
    this.mediumFault = null;
    this.isLogLost = false;
  }

  /** Replaces the databases with empty ones. */
  renewFiles(): void {
    this.files = new ModelFiles(this.#history);
  }

  /** Deletes the log's files. */
  loseLog(): void {
    this.#clearLog();
    this.isLogLost = true;
  }

  /** Returns a function that restores the current state, as if nothing had been written since. Call it while no process runs. */
  remember(): () => void {
    const disk = this.disk.copy();
    const [app, state] = [this.files.app, this.files.state].map((file) => JSON.stringify(file.pack()));
    return () => {
      this.disk = disk;
      this.writes = new WriteMemory();
      this.files.app.unpack(JSON.parse(app ?? ""));
      this.files.state.unpack(JSON.parse(state ?? ""));
    };
  }

  /** Crashes the machine, or only the process. */
  crash(random: SimRandom, isPowerCut: boolean): void {
    this.disk = isPowerCut ? this.disk.crash(random) : this.disk.kill();
    this.files.crash(random);
  }

  #clearLog(): void {
    this.disk = new MemoryDirectory();
    this.writes = new WriteMemory();
    this.hasLostEnd = false;
  }
}
