import type { DataDirectory, Renewal } from "../../../agent/core/membership/data/data-directory.ts";
import type { Random } from "../../../agent/platform/random.ts";
import { NodeData } from "./node-data.ts";

type Kept = Pick<
  DataDirectory,
  | "clusterId"
  | "follows"
  | "promisedTo"
  | "epoch"
  | "hasOtherMembers"
  | "memberId"
  | "isRejoining"
  | "mayBeBlank"
  | "joinCluster"
  | "leaveCluster"
  | "recordOtherMembers"
  | "beginIncarnation"
  | "beganLog"
  | "finishRejoin"
  | "pruneQuarantine"
  | "quarantineDatabases"
  | "promiseTo"
  | "isLogUnproven"
  | "proveLog"
  | "backUp"
  | "awaited"
  | "recordAwaited"
>;

const NEW = {
  clusterId: null,
  follows: null,
  promisedTo: null,
  hasOtherMembers: false,
  rejoin: null,
  awaited: [],
} as const;

/** A box's persistent state (`DataDirectory`), which outlives its processes. */
export class SiteDisk {
  readonly data: NodeData;
  readonly onDiscard: () => void;
  record: {
    readonly clusterId: string | null;
    readonly follows: string | null;
    readonly promisedTo: string | null;
    readonly hasOtherMembers: boolean;
    readonly rejoin: "emptying" | "empty" | "begun" | null;
    readonly awaited: readonly string[];
  } = NEW;

  constructor(nodeId: string, onDiscard: () => void) {
    this.onDiscard = onDiscard;
    this.data = new NodeData(nodeId, { events: 100, bytes: 10_000 });
  }

  /** Erases everything except the key. */
  wipe(): void {
    this.record = NEW;
    this.data.renew();
    this.data.clear();
  }
}

/** One process's view of the disk. `written` resolves once a small file is durable, or never if the process dies first. */
export class SiteDirectory implements Kept {
  readonly isRecovering = false;
  readonly lostLog = null;
  readonly damagedDatabases = null;
  readonly identity: { readonly nodeId: string };
  readonly epoch: number;
  isLogUnproven: boolean;
  readonly #disk: SiteDisk;
  readonly #written: () => Promise<void>;
  #lastWrite: Promise<void> = Promise.resolve();

  constructor(disk: SiteDisk, nodeId: string, epoch: number, written: () => Promise<void>) {
    this.#disk = disk;
    this.identity = { nodeId };
    this.epoch = epoch;
    // A simulated box never stops cleanly.
    this.isLogUnproven = epoch > 1;
    this.#written = written;
    const { clusterId, rejoin } = disk.record;
    // Clean up after a crash, as a real start does.
    if (rejoin === "emptying" || clusterId === null) disk.data.clear();
    if (rejoin === "emptying") disk.record = { ...disk.record, rejoin: clusterId === null ? null : "empty" };
  }

  get clusterId(): string | null {
    return this.#disk.record.clusterId;
  }

  get follows(): string | null {
    return this.#disk.record.follows;
  }

  get promisedTo(): string | null {
    return this.#disk.record.promisedTo;
  }

  get hasOtherMembers(): boolean {
    return this.#disk.record.hasOtherMembers;
  }

  get memberId(): string {
    return this.#disk.data.memberId;
  }

  get isRejoining(): boolean {
    return this.#disk.record.rejoin !== null;
  }

  get mayBeBlank(): boolean {
    return this.clusterId === null || this.#disk.record.rejoin === "empty";
  }

  get awaited(): readonly string[] {
    return this.#disk.record.awaited;
  }

  recordAwaited(awaited: readonly string[]): Promise<void> {
    return this.#write({ awaited });
  }

  proveLog(): void {
    this.isLogUnproven = false;
  }

  async backUp(): Promise<string> {
    await this.#write({});
    return "elsewhere";
  }

  async quarantineDatabases(): Promise<string> {
    await this.#write({}, () => this.#disk.data.renewFiles());
    return "elsewhere";
  }

  async pruneQuarantine(): Promise<void> {
    // The model keeps no quarantined data.
  }

  joinCluster(clusterId: string, hasOtherMembers: boolean): Promise<void> {
    return this.#write({ clusterId, hasOtherMembers, follows: null });
  }

  leaveCluster(): Promise<void> {
    return this.#write({ clusterId: null, hasOtherMembers: false });
  }

  async recordOtherMembers(hasOtherMembers: boolean): Promise<void> {
    if (hasOtherMembers !== this.hasOtherMembers) await this.#write({ hasOtherMembers });
  }

  promiseTo(founder: string): Promise<void> {
    return this.#write({ promisedTo: founder });
  }

  async beganLog(): Promise<void> {
    if (this.#disk.record.rejoin === "empty") await this.#write({ rejoin: "begun" });
  }

  async finishRejoin(): Promise<void> {
    if (this.isRejoining) await this.#write({ rejoin: null });
  }

  async beginIncarnation(
    _random: Random,
    { leavesCluster = false, follows = null }: Renewal = {},
  ): Promise<string> {
    this.#disk.onDiscard();
    const left = leavesCluster && { clusterId: null, hasOtherMembers: false, follows };
    await this.#write({ ...left, promisedTo: null, rejoin: "emptying" }, () => this.#disk.data.renew());
    this.#disk.data.clear();
    await this.#write({ rejoin: leavesCluster ? null : "empty" });
    return "elsewhere";
  }

  #write(change: Partial<SiteDisk["record"]>, also: () => void = () => undefined): Promise<void> {
    const write = async (): Promise<void> => {
      await this.#written();
      this.#disk.record = { ...this.#disk.record, ...change };
      also();
    };
    this.#lastWrite = this.#lastWrite.then(write, write);
    return this.#lastWrite;
  }
}
