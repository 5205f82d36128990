import { stat } from "node:fs/promises";
import { isTransaction, type Transaction } from "../../fleet/firmware/transaction.ts";
import { pause, systemClock } from "../../platform/clock.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { type ApiResponse, errorFromResponse, getApi, parseResponse } from "../api-client.ts";
import { type ApiAddress, anonymousApi } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  printAnswer,
  UsageError,
} from "../command.ts";
import { uploadFile } from "../transfer.ts";

const SOCKET = "/run/trivet-firmware.sock";
const ANSWER_MS = 10_000;
const POLL_MS = 500;
/** Each `download-enter` hook may run for an hour and be retried for half an hour before the installer reads the artifact. */
const STALL_MS = 6 * 3_600_000;
/** How long to wait for systemd to restart a failed installer. */
const RESTART_MS = 60_000;
const NEVER = new AbortController().signal;

const SOCKET_FLAG: FlagSpec = {
  name: "socket",
  placeholder: "PATH",
  doc: `the installer's socket, which only root can use (default ${SOCKET})`,
};

const install: Command = {
  name: "install",
  summary: "install a signed artifact on this box",
  operands: "ARTIFACT",
  flags: [SOCKET_FLAG, JSON_FLAG],
  examples: { "trivet firmware install app-12.tvt": "waits until the installation has succeeded or failed" },
  async run(given) {
    const installer = installerOf(given);
    const { id } = await send(installer, given.operand);
    const over = await follow(installer, id);
    printAnswer(given, over, describe(over));
    return over.failure === null ? EXIT_CODE.done : EXIT_CODE.failed;
  },
};

const status: Command = {
  name: "status",
  summary: "show the state of the latest installation, even after a reboot",
  flags: [SOCKET_FLAG, JSON_FLAG],
  async run(given) {
    const transaction = await fetchTransaction(installerOf(given));
    printAnswer(given, transaction, describe(transaction));
  },
};

export const firmwareCommand: CommandGroup = {
  name: "firmware",
  summary: "install a signed update on this box, or show its progress",
  subcommands: [install, status],
};

function installerOf(given: ParsedArguments): ApiAddress {
  return anonymousApi(`unix:${given.text("socket") ?? SOCKET}`);
}

async function send(installer: ApiAddress, path: string): Promise<Transaction> {
  const { size } = await stat(path).catch((error: unknown) => {
    throw new UsageError(`Cannot read ${path}: ${messageOf(error)}`);
  });
  try {
    return transactionIn(await uploadFile(installer, { target: "/artifact", path, size, stallMs: STALL_MS }));
  } catch (error) {
    throw isTrivetError(error, "not-connected") ? unreachable(installer, error) : error;
  }
}

/** Prints each step until the installation ends or the box reboots. */
async function follow(installer: ApiAddress, id: string): Promise<Transaction> {
  let [printedStep, heardMs] = ["", systemClock.nowMs()];
  for (; ; await pause(systemClock, POLL_MS, NEVER)) {
    const transaction = await fetchTransaction(installer).catch((error: unknown) => {
      if (systemClock.nowMs() - heardMs > RESTART_MS) throw error;
      return null;
    });
    if (transaction === null) continue;
    heardMs = systemClock.nowMs();
    if (transaction.id !== id)
      throw new TrivetError(
        "outcome-unknown",
        "Another installation has started. For the result of this one, see journalctl -u trivet-firmware.",
      );
    if (["end", "reboot", "reboot-back"].includes(transaction.step)) return transaction;
    if (transaction.step !== printedStep) process.stderr.write(`${transaction.step}\n`);
    printedStep = transaction.step;
  }
}

async function fetchTransaction(installer: ApiAddress): Promise<Transaction> {
  try {
    return transactionIn(await getApi([installer], "/transaction", ANSWER_MS));
  } catch (error) {
    throw isTrivetError(error, "unreachable") ? unreachable(installer, error) : error;
  }
}

function transactionIn(answer: ApiResponse): Transaction {
  const found = parseResponse(answer);
  if (!isTransaction(found)) throw errorFromResponse(answer);
  return found;
}

function unreachable({ url }: ApiAddress, cause: TrivetError): TrivetError {
  const message = `Cannot reach the installer at ${url}. Run \`systemctl start trivet-firmware.socket\`, then retry as root.`;
  return new TrivetError(cause.code, message, { cause });
}

function describe({ manifest, step, attempt, failure }: Transaction): string {
  const what = `${manifest.name} ${manifest.version}`;
  const isOver = step === "end";
  const again =
    attempt > 1 ? `\nThis is attempt ${attempt}. For details, see journalctl -u trivet-firmware.` : "";
  if (failure === null)
    return isOver ? `${what} is installed.` : `${what} is being installed (${step}).${again}`;
  const since = `because the ${failure.step} step failed: ${failure.reason}`;
  const left =
    failure.result === "not rolled back"
      ? "\nThis box has no rollback hook, so the changes remain in place."
      : "";
  return isOver
    ? `${what}: ${failure.result} ${since}${left}`
    : `Cancelling the installation of ${what} (${step}) ${since}${again}`;
}
