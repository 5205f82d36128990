import { memberIdOf } from "../../../agent/replica/member-id.ts";
import { MemoryDirectory } from "../../platform/memory-directory.ts";
import type { MediumFault } from "../faults/medium-damage.ts";
import { WriteMemory } from "../faults/write-memory.ts";
import { ModelFiles } from "./model-files.ts";
import type { HistoryLimits } from "./model-objects.ts";
import type { SimRandom } from "./sim-random.ts";

/** How far a node has come with beginning anew, as another member (`DataDirectory`). */
export type RejoinStage = "emptying" | "empty" | "begun";

/** What a node keeps: its log, its databases, and which member it is. Outlives its processes. */
export class NodeData {
  readonly #nodeId: string;
  readonly #history: HistoryLimits;
  #incarnation = 1;
  disk = new MemoryDirectory();
  files: ModelFiles;
  writes = new WriteMemory();
  /** The member has a log and has spoken: from then on the log may never be found empty. */
  hasJoined = false;
  rejoin: RejoinStage | null = null;
  /** The medium is bad, so the log may be found corrupt: at each start something else of it is damaged. */
  mediumFault: MediumFault | null = null;
  /** The log has lost what only the databases tell of. */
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

  /** From now on it is another member. */
  renew(): void {
    this.#incarnation += 1;
  }

  clear(): void {
    this.#clearLog();
    this.renewFiles();
    this.mediumFault = null;
    this.isLogLost = false;
  }

  /** Its databases are empty ones from now on. */
  renewFiles(): void {
    this.files = new ModelFiles(this.#history);
  }

  /** Somebody removes the files of the log. */
  loseLog(): void {
    this.#clearLog();
    this.isLogLost = true;
  }

  /** A call of what this returns brings back what is there now, as if nothing had been written since. To be called while no process runs. */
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

  /** The machine stops, or only the process. */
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
