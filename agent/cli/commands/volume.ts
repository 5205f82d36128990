import { drawTable } from "../../platform/text/text-table.ts";
import type { VolumeList } from "../../services/kubernetes/report.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, type ApiAddress, resolveApis } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  printLines,
  printResult,
  type TopLevel,
} from "../command.ts";
import { confirm, YES_FLAG } from "../confirm.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { waitUntil } from "./status.ts";

const LIST_MS = 30_000;
const TIMEOUT = durationFlag({ name: "timeout", doc: "how long to wait for the change", default: "10m" });

async function readVolumes(apis: readonly ApiAddress[]): Promise<VolumeList> {
  return parseResponse<VolumeList>(await getApi(apis, "/kubernetes/volumes", LIST_MS), "volumes", "setAside");
}

const list: Command = {
  name: "list",
  summary: "list the apps' volumes, and the copies that are set aside",
  flags: [JSON_FLAG, API_FLAG],
  async run(args) {
    const found = await readVolumes(resolveApis(args));
    const rows = [
      ...found.volumes.map((volume) => ({ ...volume, state: volume.progress ?? volume.origin ?? "in use" })),
      ...found.setAside.map((copy) => ({ ...copy, state: "set aside" })),
    ].map(({ claim, box, copy, state }) => [claim ?? "-", box ?? "-", copy, state]);
    printResult(
      args,
      found,
      rows.length > 0 ? drawTable(["CLAIM", "BOX", "COPY", "STATE"], rows) : "There are no volumes.",
    );
  },
};

interface Change extends Pick<Command, "name" | "summary" | "operands" | "examples"> {
  warn(operand: string): string;
  /** Returns the line to print if the change has taken effect, and otherwise null. */
  readBack(operand: string, now: VolumeList, before: VolumeList): string | null;
}

function changeCommand({ warn, readBack, ...command }: Change): Command {
  return {
    ...command,
    flags: [YES_FLAG, TIMEOUT, DATA_FLAG, API_FLAG],
    async run(args) {
      const apis = apisForAdmin(args);
      const { operand } = args;
      const before = await readVolumes(apis);
      await confirm(warn(operand), apis, args);
      await callAgent(apis, `/kubernetes/volumes/${command.name}?${new URLSearchParams({ name: operand })}`);
      await waitUntil("the change, which the site still works on", TIMEOUT.readMs(args), async () => {
        const now = await readVolumes(apis);
        const result = readBack(operand, now, before);
        if (result === null)
          return now.volumes
            .flatMap(({ claim, progress }) => (progress ? `${claim} is ${progress}` : []))
            .join("\n");
        printLines([result]);
        return null;
      });
    },
  };
}

const reset = changeCommand({
  name: "reset",
  summary: "give a claim an empty volume",
  operands: "NAMESPACE/CLAIM",
  examples: {
    "trivet --site 0421 volume reset cache/data": "lets an app start whose volume is lost and has no backup",
  },
  warn: (claim) =>
    `The pods of ${claim} will restart with an empty volume. The present data, if there is any, will be set aside.`,
  readBack(claim, now, before) {
    const [present, old] = [now, before].map(({ volumes }) => volumes.find((each) => each.claim === claim));
    const isDone =
      present?.progress === null && present.copy !== old?.copy && present.origin?.startsWith("emptied");
    return isDone ? `${claim} has an empty volume on ${present.box}.` : null;
  },
});

const use = changeCommand({
  name: "use",
  summary: "put a copy that is set aside back into use, or cancel the replacement of the present one",
  operands: "COPY",
  warn: (copy) =>
    `The claim's pods will restart with the data in ${copy}. Their present data will be set aside.`,
  readBack(copy, { volumes }) {
    const present = volumes.find((each) => each.copy === copy && each.progress === null && each.box !== null);
    return present ? `${present.claim} uses ${copy} on ${present.box}.` : null;
  },
});

const remove = changeCommand({
  name: "remove",
  summary: "delete a copy that is set aside",
  operands: "COPY",
  warn: (copy) => `The data in ${copy} will be deleted. Its last changes are in no backup.`,
  readBack: (copy, { setAside }) => (setAside.some((each) => each.copy === copy) ? null : `Deleted ${copy}.`),
});

export const volumeCommand: TopLevel<CommandGroup> = {
  name: "volume",
  subcommands: [list, reset, use, remove],
};
