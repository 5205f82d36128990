import { stat } from "node:fs/promises";
import { pause, systemClock } from "../../platform/clock.ts";
import { randomHex, systemRandom } from "../../platform/random.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { hashFile, PATCHES } from "../../protocol/artifacts/artifact.ts";
import { listPresent } from "../../protocol/artifacts/artifact-policy.ts";
import { ID_BYTES, isTransaction, type Transaction } from "../../services/update/transaction.ts";
import { type ApiResponse, errorFromResponse, getApi, parseResponse } from "../api-client.ts";
import { type ApiAddress, anonymousApi } from "../api-flags.ts";
import {
  type Command,
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  printNote,
  printResult,
  UsageError,
} from "../command.ts";
import { uploadFile } from "../transfer.ts";

const SOCKET = "/run/trivet-firmware.sock";
/** systemd starts the installer on demand and at a low priority, so a busy box may take this long to respond. */
const RESPONSE_MS = 60_000;
const POLL_MS = 500;
/**
 * The installer runs the `download-enter` hooks before it reads the upload. Each hook may take an hour, and the installer may retry for 30
 * minutes, so the upload can stall for hours.
 */
const STALL_MS = 6 * 3_600_000;
/** How long to wait for systemd to restart a failed installer. */
const RESTART_MS = 60_000;
const NEVER = new AbortController().signal;

const SOCKET_FLAG: FlagSpec = {
  name: "socket",
  placeholder: "PATH",
  doc: `the installer's socket, which only root can use (default ${SOCKET})`,
};

export const installCommand: Command = {
  name: "install",
  summary: "install a signed artifact on this box",
  operands: "ARTIFACT",
  flags: [SOCKET_FLAG, JSON_FLAG],
  examples: { "trivet update install app-12.tvt": "waits until the installation has succeeded or failed" },
  async run(args) {
    const installer = installerOf(args);
    const { id } = await send(installer, args.operand);
    const final = await follow(installer, id);
    printResult(args, final, describe(final));
    return final.failure === null ? EXIT_CODE.done : EXIT_CODE.failed;
  },
};

export const installStatusCommand: Command = {
  name: "status",
  summary: "show the state of this box's latest installation, even after a reboot",
  flags: [SOCKET_FLAG, JSON_FLAG],
  async run(args) {
    const transaction = await fetchTransaction(installerOf(args));
    const installed = listPresent(transaction.installed).map(({ name, version }) => `${name} ${version}`);
    printResult(
      args,
      transaction,
      `${describe(transaction)}\nInstalled: ${installed.join(", ") || "nothing"}`,
    );
  },
};

function installerOf(args: ParsedArguments): ApiAddress {
  return anonymousApi(`unix:${args.text("socket") ?? SOCKET}`);
}

async function send(installer: ApiAddress, path: string): Promise<Transaction> {
  const { size } = await stat(path).catch((error: unknown) => {
    throw new UsageError(`Cannot read ${path}: ${messageOf(error)}`);
  });
  const target = `/artifact?id=${randomHex(systemRandom, ID_BYTES)}&sha256=${await hashFile(path)}`;
  try {
    return parseTransaction(
      await uploadFile(installer, { target, path, size, stallMs: STALL_MS, quietMs: RESPONSE_MS }),
    );
  } catch (error) {
    throw isTrivetError(error, "not-connected") ? unreachable(installer, error) : error;
  }
}

/** Prints each step until the installation ends or the box reboots. */
async function follow(installer: ApiAddress, id: string): Promise<Transaction> {
  let printedStep = "";
  let respondedMs = systemClock.nowMs();
  for (; ; await pause(systemClock, POLL_MS, NEVER)) {
    const transaction = await fetchTransaction(installer).catch((error: unknown) => {
      if (systemClock.nowMs() - respondedMs > RESTART_MS) throw error;
      return null;
    });
    if (transaction === null) continue;
    respondedMs = systemClock.nowMs();
    if (transaction.id !== id)
      throw new TrivetError(
        "outcome-unknown",
        "Another installation has started. For the result of this one, see journalctl -u trivet-firmware.",
      );
    if (["end", "reboot", "reboot-back"].includes(transaction.step)) return transaction;
    if (transaction.step !== printedStep) printNote(transaction.step);
    printedStep = transaction.step;
  }
}

async function fetchTransaction(installer: ApiAddress): Promise<Transaction> {
  try {
    return parseTransaction(await getApi([installer], "/transaction", RESPONSE_MS));
  } catch (error) {
    throw isTrivetError(error, "unreachable") ? unreachable(installer, error) : error;
  }
}

function parseTransaction(response: ApiResponse): Transaction {
  const found = parseResponse(response);
  if (!isTransaction(found)) throw errorFromResponse(response);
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
  const why = manifest.kind === PATCHES ? "Patches cannot be rolled back" : "This box has no rollback hook";
  const left = failure.result === "not rolled back" ? `\n${why}, so the changes remain in place.` : "";
  return isOver
    ? `${what}: ${failure.result} ${since}${left}`
    : `Cancelling the installation of ${what} (${step}) ${since}${again}`;
}
