import { createInterface } from "node:readline/promises";
import { TrivetError } from "../platform/trivet-error.ts";
import { parseResponse, requestApi } from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";
import type { CommandIo, FlagSpec, ParsedArguments } from "./command.ts";

const STATUS_TIMEOUT_MS = 3_000;

export const YES_FLAG: FlagSpec = { name: "yes", doc: "skip the confirmation prompt" };

/** On a terminal, shows the warning `what` and asks the user to type the cluster name. Rejects with `command-failed` on a mismatch. */
export async function confirmCluster(
  what: string,
  apis: readonly ApiAddress[],
  given: ParsedArguments,
  { stdin, stdout }: CommandIo,
): Promise<void> {
  if (given.has("yes") || !stdin.isTTY || !stdout.isTTY) return;
  const request = { path: "/status", timeoutMs: STATUS_TIMEOUT_MS, repetition: "harmless" } as const;
  const { cluster } = parseResponse(await requestApi(apis, request)) as {
    readonly cluster?: { readonly name?: string };
  };
  const name = cluster?.name ?? "";
  const prompt = createInterface({ input: stdin, output: stdout });
  try {
    const typed = await prompt.question(`${what}\nType the cluster name (${name}) to continue: `);
    if (typed.trim() !== name)
      throw new TrivetError("command-failed", "The name does not match. Nothing was changed.");
  } finally {
    prompt.close();
  }
}
