import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { readFile } from "node:fs/promises";
import { connect } from "node:net";
import { pipeline } from "node:stream";
import { promisify } from "node:util";
import type { VirtualHost } from "../network/virtual-network.ts";
import type { Card } from "./card.ts";
import type { Emulator } from "./emulators.ts";

const run = promisify(execFile);
/** How long to wait for these slow boxes to accept a connection. */
const CONNECT_S = 120;
const COMMAND_MS = 600_000;
/** A line from a GPS receiver, and a byte of its binary protocol that reads as Ctrl-C. */
const NOISE = "$GPGGA,123519,4807.038,N,01131.000,E,1,08,0.9,545.4,M,46.9,M,,*47\r\n\x03";
const NOISE_MS = 1_000;

export interface EmulatedBoxOptions {
  readonly emulator: Emulator;
  readonly card: Card;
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
  #noise: NodeJS.Timeout | undefined;

  constructor(options: EmulatedBoxOptions) {
    this.#options = options;
  }

  get card(): Card {
    return this.#options.card;
  }

  /** Switches it on. With `hasNoise`, its serial port receives a line every second. */
  async start({ hasNoise = false } = {}): Promise<void> {
    const { emulator, card, mac, port } = this.#options;
    const [program = "", ...args] = [
      ...port.enter,
      emulator.program,
      ...(await emulator.argsFor(card, `tap,ifname=${port.tap},script=no,downscript=no,mac=${mac}`)),
      "-chardev",
      `socket,id=serial,path=${card.path}.serial,server=on,wait=off,logfile=${this.#console}`,
      // Force software emulation: qemu does not always fall back if KVM is present but broken. One thread is enough for one core.
      "-accel",
      "tcg,thread=single",
      "-display",
      "none",
      "-monitor",
      "none",
    ];
    this.#machine = spawn(program, args, { stdio: ["ignore", "ignore", "inherit"] });
    if (hasNoise) this.#noise = setInterval(() => this.type(NOISE), NOISE_MS);
  }

  /** Sends text to the serial port. It is lost if the box is off. */
  type(text: string): void {
    const socket = connect(`${this.card.path}.serial`).on("error", () => undefined);
    socket.resume().end(text);
  }

  /** Cuts the power. Writes that the disk has not acknowledged are lost. */
  async cutPower(): Promise<void> {
    clearInterval(this.#noise);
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
      ...host.enter,
      "ssh",
      "-i",
      key,
      "-o",
      "BatchMode=yes",
      "-o",
      "LogLevel=ERROR",
      "-o",
      "StrictHostKeyChecking=accept-new",
      "-o",
      `UserKnownHostsFile=${key}.hosts`,
      // Commands share a connection, because a login costs an emulated box seconds of CPU time.
      "-o",
      "ControlMaster=auto",
      "-o",
      "ControlPersist=60",
      "-o",
      `ControlPath=${key}.%h`,
      "-o",
      `ConnectTimeout=${CONNECT_S}`,
      "-o",
      "ServerAliveInterval=10",
      `root@${this.#options.address}`,
      command,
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

  get #console(): string {
    return `${this.card.path}.console`;
  }
}
