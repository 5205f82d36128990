import { readFile } from "node:fs/promises";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  EXIT_CODE,
  printLines,
  printNote,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { findBroken, listWorking, takeBaseline } from "../verify/baseline.ts";

const record: Command = {
  name: "record",
  isRemote: false,
  summary: "list the parts of this box that work; a hook runs this before an update",
  flags: [{ name: "save", placeholder: "FILE", doc: "also write a file for trivet hook verify" }, API_FLAG],
  async run(args) {
    const baseline = await takeBaseline(resolveApis(args));
    const path = args.text("save");
    if (path !== undefined) await replaceFileAt(path, JSON.stringify(baseline));
    printLines(listWorking(baseline));
  },
};

const STEADY = durationFlag({
  name: "steady",
  doc: "how long everything must work without interruption",
  default: "2m",
  minMs: 0,
});
const DEADLINE = durationFlag({
  name: "deadline",
  doc: "how long everything may take to start working",
  default: "10m",
});

const verify: Command = {
  name: "verify",
  isRemote: false,
  summary: "check that the parts in a file from `record --save` still work; a hook runs this after an update",
  operands: "FILE",
  flags: [
    {
      name: "unit",
      placeholder: "PATTERN",
      isList: true,
      doc: "a systemd unit that must work too; repeatable",
    },
    STEADY,
    DEADLINE,
    API_FLAG,
  ],
  async run(args) {
    const baseline = await readFile(args.operand, "utf8")
      .then(JSON.parse)
      .catch(() => null);
    if (!baseline?.parts)
      throw new UsageError(`${args.operand} is not a file from trivet hook record --save`);
    const broken = await findBroken({
      baseline,
      apis: resolveApis(args),
      newUnits: args.list("unit"),
      steadyMs: STEADY.readMs(args),
      deadlineMs: DEADLINE.readMs(args),
    });
    if (broken.length === 0) return EXIT_CODE.done;
    printNote(`no longer working: ${broken.join(", ")}`);
    return EXIT_CODE.failed;
  },
};

export const hookCommand: TopLevel<CommandGroup> = {
  name: "hook",
  subcommands: [record, verify],
};
