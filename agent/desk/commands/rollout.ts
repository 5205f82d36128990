import type { CommandGroup, FlagSpec } from "../../cli/command.ts";
import { BROKER_FLAGS } from "../../server/fleet/connection-flags.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { FLEET_KEY } from "../fleet/directory/secrets.ts";
import { prepare } from "../fleet/publish.ts";
import { DEADLINE, rollOut, SOAK, undo } from "../fleet/rollout/rollout-run.ts";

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

export const rolloutCommand: CommandGroup = {
  name: "rollout",
  summary: "publish a change to the fleet's document in steps, or undo it",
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
      run: (args) => exclusively(() => prepare(args)),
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
      run: rollOut,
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
      run: undo,
    },
  ],
};
