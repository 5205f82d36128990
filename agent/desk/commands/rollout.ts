import {
  type CommandGroup,
  type FlagSpec,
  type ParsedArguments,
  parseCommaList,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { DOCUMENT_FILE } from "../fleet/directory/document-file.ts";
import { FLEET_KEY } from "../fleet/directory/secrets.ts";
import { type PrepareRequest, prepare, type StepsRequest } from "../fleet/publish.ts";
import { type RunLimits, type RunRequest, rollOut, undo } from "../fleet/rollout/rollout-run.ts";
import { BROKER_FLAGS, parseConnection } from "./connection-flags.ts";
import { exclusiveHandler, handler } from "./handler.ts";

const SOAK = durationFlag({
  name: "soak",
  doc: "the minimum time that each step runs",
  default: "1h",
  minMs: 0,
});

export const DEADLINE = durationFlag({
  name: "deadline",
  doc: "count a site as failed if it is unresponsive or still applying after this long",
  default: "15m",
});

export const SKIP: FlagSpec = {
  name: "skip",
  placeholder: "SITES",
  doc: "ignore the reports of these sites (comma-separated)",
};

export const STEP_FLAGS: readonly FlagSpec[] = [
  {
    name: "pilots",
    placeholder: "SITES",
    doc: "the sites that get the document first (comma-separated)",
  },
  {
    name: "steps",
    placeholder: "PERCENTAGES",
    doc: "the percentage of sites to update by each step after the pilots (default 10,50)",
  },
];

export const RUN_FLAGS: readonly FlagSpec[] = [
  SOAK,
  {
    name: "stop-at",
    placeholder: "PERCENT",
    doc: "roll back if more than this percentage of sites fail (default 2)",
  },
  DEADLINE,
];

export const rolloutCommand: TopLevel<CommandGroup> = {
  name: "rollout",
  subcommands: [
    {
      name: "create",
      summary: "sign the steps of a staged rollout, and write them to FILE.rollout",
      operands: "[FILE]",
      flags: [FLEET_KEY, ...STEP_FLAGS, SKIP, ...BROKER_FLAGS],
      examples: {
        "trivet rollout create --pilots 0007 --steps 10,50":
          "writes fleet.yaml.rollout with four steps: site 0007, 10% of the sites, 50%, and all",
      },
      run: exclusiveHandler(parseCreate, prepare),
    },
    {
      name: "run",
      summary: "publish a prepared rollout step by step, and roll back if sites fail",
      operands: "FILE",
      flags: [...RUN_FLAGS, SKIP, ...BROKER_FLAGS],
      examples: {
        "trivet rollout run fleet.yaml.rollout --soak 30m":
          "needs no key; if it is interrupted, run it again to resume",
      },
      run: handler(parseRun, rollOut),
    },
    {
      name: "undo",
      summary: "roll back a running or finished rollout",
      operands: "[FILE]",
      flags: [
        { ...DEADLINE, doc: "how long to wait for the sites to report (default and maximum 30s)" },
        SKIP,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet rollout undo fleet.yaml.rollout":
          "you can omit the file if it is the only rollout in this directory",
      },
      run: handler(parseRun, undo),
    },
  ],
};

function parseCreate(args: ParsedArguments): PrepareRequest {
  return { ...parseSteps(args), connection: parseConnection(args), path: args.operand || DOCUMENT_FILE };
}

function parseRun(args: ParsedArguments): RunRequest {
  return { connection: parseConnection(args), path: args.operand, limits: parseRunLimits(args) };
}

export function parseSteps(args: ParsedArguments): StepsRequest {
  return {
    keyFile: args.text(FLEET_KEY.name),
    pilots: parseCommaList(args, "pilots"),
    shares: parseShares(args),
    skipped: parseCommaList(args, SKIP.name),
  };
}

export function parseShares(args: ParsedArguments): readonly number[] {
  const shares = (args.text("steps") ?? "10,50").split(",").map(Number);
  if (shares.every((share, nth) => share > (shares[nth - 1] ?? 0) && share <= 100)) return shares;
  throw new UsageError("--steps must be increasing percentages, such as 1,10,50");
}

/** Throws a `UsageError` if a flag is invalid. */
export function parseRunLimits(args: ParsedArguments): RunLimits {
  const soakMs = SOAK.readMs(args);
  const deadlineMs = DEADLINE.readMs(args);
  const stopAt = Number(args.text("stop-at") ?? "2");
  if (!(stopAt >= 0 && stopAt <= 100)) throw new UsageError("--stop-at must be a percentage from 0 to 100");
  return { soakMs, deadlineMs, stopAt, skipped: parseCommaList(args, SKIP.name) };
}
