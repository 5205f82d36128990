import { type DurationUnit, formatDuration, parseDuration, UNIT_MS } from "../core/config/duration.ts";
import { type FlagSpec, type ParsedArguments, UsageError } from "./command.ts";

export interface DurationFlag extends FlagSpec {
  /** Returns the flag's value or its default, in whole milliseconds. Throws a `UsageError` if it is invalid or out of range. */
  readMs(args: ParsedArguments): number;
}

/** Defines a flag whose value is a duration, such as `60`, `60s` or `1m`. */
export function durationFlag(spec: {
  readonly name: string;
  /** The help text. The default is appended to it. */
  readonly doc: string;
  /** The default as a user would type it, such as `60s`. */
  readonly default: string;
  readonly minMs?: number;
  readonly maxMs?: number;
  /** The unit of a bare number. Defaults to seconds. */
  readonly bareUnit?: DurationUnit;
}): DurationFlag {
  const { name, minMs = 1, maxMs = 365 * UNIT_MS.d, bareUnit = "s" } = spec;
  return {
    name,
    placeholder: "DURATION",
    doc: `${spec.doc} (default ${spec.default})`,
    readMs(args) {
      const text = args.text(name) ?? spec.default;
      const durationMs = parseDuration(text, bareUnit);
      if (durationMs !== undefined && durationMs >= minMs && durationMs <= maxMs)
        return Math.ceil(durationMs);
      const range = `from ${formatDuration(minMs)} to ${formatDuration(maxMs)}`;
      throw new UsageError(
        `--${name}: found ${JSON.stringify(text)}, but it must be a duration ${range}, such as ${spec.default}`,
      );
    },
  };
}
