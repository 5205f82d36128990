import { createInterface } from "node:readline/promises";
import { printable } from "../platform/text/text.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { getApi } from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";
import { type FlagSpec, type ParsedArguments, printNote, UsageError } from "./command.ts";
import { parseStatus } from "./fetch-status.ts";

export const YES_FLAG: FlagSpec = {
  name: "yes",
  doc: "skip the confirmation prompt, which appears only if the input is a terminal",
};

/**
 * Shows the warning `what`, and asks the user to type the name of the cluster or site. Rejects with `command-failed` on a mismatch. A script
 * is not asked, but needs `--yes` for a remote site, because `--site` is easy to get wrong.
 */
export async function confirm(
  what: string,
  apis: readonly ApiAddress[],
  args: ParsedArguments,
): Promise<void> {
  if (canAsk(args)) {
    const name = args.site?.name ?? parseStatus(await getApi(apis, "/status")).cluster.name;
    await askToType(what, args.site ? "site id" : "cluster name", name);
  } else if (args.site && !args.has("yes"))
    throw new UsageError(`${what}\nNothing was changed. To go ahead, add --yes`);
}

/** True if a person is at the terminal, and has not passed `--yes`. */
export function canAsk(args: ParsedArguments): boolean {
  return !args.has("yes") && process.stdin.isTTY;
}

/** Shows the warning `what`, and rejects with `command-failed` unless the user types `name`. */
export async function askToType(what: string, noun: string, name: string): Promise<void> {
  // The prompt goes to stderr, so that a person also sees it when the output is redirected.
  using prompt = createInterface({ input: process.stdin, output: process.stderr });
  printNote(what);
  const typed = await prompt.question(`Type the ${noun} (${printable(name)}) to continue: `);
  if (typed.trim() !== name)
    throw new TrivetError("command-failed", "The name does not match. Nothing was changed.");
}

/** What a new cluster key breaks. */
export const LOCKED_OUT = `A new cluster key also brings a new CA. That locks out:
- spare cards, key files and join tokens that were made before now
- every kubeconfig from trivet kubeconfig, and every client certificate for etcd
- devices and programs that trust the output of trivet key show --ca, until they have the new one
- devices that pin the MQTT broker's key, until they pin the new one`;

/** Tells the user whom a new cluster key will lock out, and then calls `confirm`. */
export async function confirmNewKey(
  apis: readonly ApiAddress[],
  args: ParsedArguments,
  tokens = "Access tokens and grants keep working.",
): Promise<void> {
  printNote(LOCKED_OUT);
  printNote(`${tokens} A member that is switched off gets the new key when it returns.`);
  await confirm("The cluster key will change.", apis, args);
}

/** After a rotation at a remote site, saves the new key for `trivet card`. Resolves with a line for the user, or with "". */
export async function followNewKey({ site }: ParsedArguments): Promise<string> {
  return (await site?.saveClusterKey())
    ? "\nThe key has changed, and trivet card now writes the new one."
    : "";
}
