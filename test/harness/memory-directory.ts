import type { Directory, DiskFile } from "../../agent/platform/files/directory.ts";
import { invariant } from "../../agent/platform/invariant.ts";
import type { Random } from "../../agent/platform/random.ts";
import { MemoryFile } from "./memory-file.ts";

export const DISK_OPERATIONS = [
  "list",
  "open",
  "rename",
  "remove",
  "sync-directory",
  "size",
  "read",
  "write",
  "sync",
  "close",
] as const;
export type DiskOperation = (typeof DISK_OPERATIONS)[number];

export interface DiskCall {
  readonly operation: DiskOperation;
  /** The file's name, or "" for calls on the directory itself. */
  readonly name: string;
  /** Counts all calls on this directory, from 1. */
  readonly number: number;
}

/**
 * The outcome of a call. Undefined means success. An error code makes the call fail: a failed write leaves the first half of its bytes, and
 * a failed sync drops what it should have written. With `halt` the call is issued but never settles, as if the process died in the middle
 * of it.
 */
export type DiskVerdict = "EIO" | "ENOSPC" | "EACCES" | "halt" | undefined;

/** The name changes of one call, which become durable together or not at all. */
type NameChange = readonly { readonly name: string; readonly file: MemoryFile | undefined }[];

/**
 * An in-memory disk that implements the contract of `Directory`, including power cuts. It is deterministic: the caller supplies the
 * randomness, and there are no timers. A call settles within microtasks, or when `onCall` lets it.
 */
export class MemoryDirectory implements Directory {
  readonly path = "memory:";
  /** Called for each operation. It may return a promise, to simulate latency. */
  onCall: ((call: DiskCall) => DiskVerdict | Promise<DiskVerdict>) | undefined;
  bytesWritten = 0;
  readonly #counts = new Map<DiskOperation, number>();
  #calls = 0;
  #dead = false;
  #names = new Map<string, MemoryFile>();
  #durableNames = new Map<string, MemoryFile>();
  #unsynced: NameChange[] = [];

  /** How many calls of this kind were issued. */
  count(operation: DiskOperation): number {
    return this.#counts.get(operation) ?? 0;
  }

  list(): Promise<readonly string[]> {
    return this.#call("list", "", () => [...this.#names.keys()].sort());
  }

  open(name: string): Promise<DiskFile> {
    return this.#call("open", name, () => {
      if (!this.#names.has(name)) this.#change([{ name, file: new MemoryFile() }]);
      return this.#fileOf(name, this.#get("open", name));
    });
  }

  rename(from: string, to: string): Promise<void> {
    return this.#call("rename", from, () => {
      const file = this.#get("rename", from);
      this.#change([
        { name: from, file: undefined },
        { name: to, file },
      ]);
    });
  }

  remove(name: string): Promise<void> {
    return this.#call("remove", name, () => {
      this.#get("unlink", name);
      this.#change([{ name, file: undefined }]);
    });
  }

  sync(): Promise<void> {
    return this.#call("sync-directory", "", (verdict) => {
      if (verdict !== undefined) return;
      this.#unsynced = [];
      this.#durableNames = new Map(this.#names);
    });
  }

  /**
   * Simulates a power cut, which loses a random subset of the unsynced sectors and names. Returns the disk as the next process finds it.
   * Calls on this instance, and on all files that were opened through it, never settle again.
   */
  crash(random: Random): MemoryDirectory {
    this.#dead = true;
    // Keeping all or nothing is as likely as keeping a part.
    const keep = Math.min(1, Math.max(0, random.float() * 2 - 0.5));
    for (const change of this.#unsynced) {
      if (random.float() < keep) applyChange(this.#durableNames, change);
    }
    for (const file of new Set(this.#durableNames.values())) file.crash(random, keep);
    return MemoryDirectory.#holding(this.#durableNames);
  }

  /** Like `crash()`, but only the process dies (kill -9), so nothing that was written is lost. */
  kill(): MemoryDirectory {
    this.#dead = true;
    const next = MemoryDirectory.#holding(this.#names);
    next.#durableNames = this.#durableNames;
    next.#unsynced = this.#unsynced;
    return next;
  }

  /** Returns a separate disk with the same content, all of it durable. */
  copy(): MemoryDirectory {
    return MemoryDirectory.#holding(new Map([...this.#names].map(([name, file]) => [name, file.copy()])));
  }

  /** Damages the medium by flipping `bit` (0 to 7) of the file's byte at `offset`. */
  flipBit(name: string, offset: number, bit: number): void {
    this.#get("open", name).flipBit(offset, bit);
  }

  static #holding(names: Map<string, MemoryFile>): MemoryDirectory {
    const directory = new MemoryDirectory();
    directory.#names = new Map(names);
    directory.#durableNames = new Map(names);
    return directory;
  }

  #fileOf(name: string, file: MemoryFile): DiskFile {
    let isOpen = true;
    const call = <T>(operation: DiskOperation, effect: (verdict: DiskVerdict) => T): Promise<T> => {
      invariant(isOpen, `${operation} on ${name} after it was closed`);
      return this.#call(operation, name, effect);
    };
    return {
      size: () => call("size", () => file.size),
      read: (offset, length) => call("read", () => file.read(offset, length)),
      write: (offset, bytes) =>
        call("write", (verdict) => {
          const failed = verdict !== undefined && verdict !== "halt";
          const taken = failed ? bytes.subarray(0, bytes.length >> 1) : bytes;
          this.bytesWritten += taken.length;
          file.write(offset, taken);
        }),
      sync: () =>
        call("sync", (verdict) => {
          if (verdict === undefined) file.sync();
          else if (verdict !== "halt") file.failSync();
        }),
      close: () =>
        call("close", () => {
          isOpen = false;
        }),
    };
  }

  /** Every call goes through here. `effect` runs unless the call fails before it can have any effect. */
  async #call<T>(operation: DiskOperation, name: string, effect: (verdict: DiskVerdict) => T): Promise<T> {
    if (this.#dead) return await never();
    this.#calls += 1;
    this.#counts.set(operation, this.count(operation) + 1);
    let verdict: DiskVerdict;
    if (this.onCall !== undefined) {
      const answer = this.onCall({ operation, name, number: this.#calls });
      verdict = answer instanceof Promise ? await answer : answer;
      if (this.#dead) return await never();
    }
    if (verdict === undefined) return effect(verdict);
    if (verdict === "halt" || operation === "write" || operation === "sync") effect(verdict);
    if (verdict === "halt") return await never();
    throw systemError(verdict, operation, name);
  }

  #get(operation: string, name: string): MemoryFile {
    const file = this.#names.get(name);
    if (file === undefined) throw systemError("ENOENT", operation, name);
    return file;
  }

  #change(change: NameChange): void {
    applyChange(this.#names, change);
    this.#unsynced.push(change);
  }
}

function applyChange(names: Map<string, MemoryFile>, change: NameChange): void {
  for (const { name, file } of change) {
    if (file === undefined) names.delete(name);
    else names.set(name, file);
  }
}

/** Creates an error like those of Node's system calls. */
export function systemError(code: string, operation: string, name: string): Error {
  return Object.assign(new Error(`${code}: injected, ${operation} '${name}'`), { code });
}

function never(): Promise<never> {
  return new Promise(() => undefined);
}
