import { type FlagSpec, type ParsedArguments, parseChoice } from "../command.ts";
import type { Conventions } from "./source.ts";

/** Each flag decides something that a file can leave open. The refusal of such a file names the flag. */
export const CSV_FLAGS: readonly FlagSpec[] = [
  { name: "encoding", placeholder: "NAME", doc: "the file's encoding (default utf-8)" },
  { name: "decimal", placeholder: "point|comma", doc: "the decimal mark, if the file leaves it open" },
  { name: "dates", placeholder: "dmy|mdy", doc: "the order of day and month, if the file leaves it open" },
  { name: "all-rows", doc: "take every line below the first as a row, even an empty one or totals" },
];

export interface CsvFormat extends Conventions {
  /** A label that `TextDecoder` knows. */
  readonly encoding: string;
  /** True if the file has nothing but its header and its rows, as a program's export has. */
  readonly hasOnlyRows: boolean;
}

export function parseCsvFormat(args: ParsedArguments): CsvFormat {
  return {
    encoding: args.text("encoding") ?? "utf-8",
    decimal: parseChoice(args, "decimal", ["point", "comma"]),
    dates: parseChoice(args, "dates", ["dmy", "mdy"]),
    hasOnlyRows: args.has("all-rows"),
  };
}
