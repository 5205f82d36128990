import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { readFile } from "node:fs/promises";
import { pipeline } from "node:stream";
import { promisify } from "node:util";
import type { VirtualHost } from "../network/virtual-network.ts";
import type { Emulator } from "./emulators.ts";

const run = promisify(execFile);
/** How long to wait for these slow boxes to accept a connection. */
const CONNECT_S = 120;
const COMMAND_MS = 600_000;
const CONSOLE_LINES = 30;

export interface EmulatedBoxOptions {
  readonly emulator: Emulator;
  /** The image file of its SD card. */
  readonly card: string;
  readonly mac: string;
  readonly address: string;
  /** Its interface on the virtual network, and the command prefix that runs a program in that namespace. */
  readonly port: { readonly tap: string; readonly enter: readonly string[] };
  /** The host to log in from, and the key file to use. */
  readonly desk: { readonly host: VirtualHost; readonly key: string };
}

/** A complete emulated machine, including its firmware. */
export class EmulatedBox {
  readonly #options: EmulatedBoxOptions;
  #machine: ChildProcess | null = null;

  constructor(options: EmulatedBoxOptions) {
    this.#options = options;
  }

  /** Switches it on. */
  start(): void {
    const { emulator, card, mac, port } = this.#options;
    const [program = "", ...args] = [
      ...[
        ...port.enter,
        emulator.program,
        ...emulator.argsFor({ card, tap: port.tap, mac, console: this.#console }),
      ],
      // Force software emulation: qemu does not always fall back if KVM is present but broken.
      ...["-accel", "tcg", "-display", "none", "-monitor", "none"],
    ];
    this.#machine = spawn(program, args, { stdio: ["ignore", "ignore", "inherit"] });
  }

  /** Cuts the power. Writes that the disk has not acknowledged are lost. */
  async cutPower(): Promise<void> {
    const machine = this.#machine;
    this.#machine = null;
    if (machine === null || machine.exitCode !== null || machine.signalCode !== null) return;
    const closed = once(machine, "close");
    machine.kill("SIGKILL");
    await closed;
  }

  /** Runs a shell command on the box as root, with the file `input` as its input. Rejects if it fails, or if the host key has changed. */
  async run(command: string, input?: string): Promise<string> {
    const { host, key } = this.#options.desk;
    const [program = "", ...args] = [
      ...[...host.enter, "ssh", "-i", key, "-o", "BatchMode=yes", "-o", "LogLevel=ERROR"],
      ...["-o", "StrictHostKeyChecking=accept-new", "-o", `UserKnownHostsFile=${key}.hosts`],
      ...[
        "-o",
        `ConnectTimeout=${CONNECT_S}`,
        "-o",
        "ServerAliveInterval=10",
        `root@${this.#options.address}`,
        command,
      ],
    ];
    const running = run(program, args, { timeout: COMMAND_MS });
    // If this fails, so does the command.
    if (input && running.child.stdin) pipeline(createReadStream(input), running.child.stdin, () => undefined);
    return (await running).stdout.trim();
  }

  /** Resolves with true if the serial output matches `what`, and otherwise with null. */
  async hasWritten(what: RegExp): Promise<true | null> {
    return what.test(await readFile(this.#console, "latin1").catch(() => "")) ? true : null;
  }

  /** The end of the serial output. */
  async consoleTail(): Promise<string> {
    const text = await readFile(this.#console, "latin1");
    return text.split("\n").slice(-CONSOLE_LINES).join("\n");
  }

  get #console(): string {
    return `${this.#options.card}.console`;
  }
}
