import type { FlagSpec, ParsedArguments } from "../../cli/command.ts";
import { parseBoxes } from "../fleet/site-size.ts";

export function boxesFlag(doc: string): FlagSpec {
  return { name: "boxes", placeholder: "NUMBER", doc };
}

/** Returns undefined if `--boxes` was not given. Throws a `UsageError` if it is invalid. */
export function parseBoxesFlag(args: ParsedArguments): number | undefined {
  return args.has("boxes") ? parseBoxes(args.text("boxes"), "--boxes") : undefined;
}
