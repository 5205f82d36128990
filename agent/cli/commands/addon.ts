import { ADDON_NAMES } from "../../core/config/settings.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { findTool } from "../../privileged/kubernetes-host/run-tool.ts";
import type { KubernetesReport } from "../../services/kubernetes/report.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG, type ApiAddress, explicitUrls, resolveApis } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  printLines,
  printResult,
  type TopLevel,
} from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { describeKubernetes, firstStatus, waitUntil } from "./status.ts";

const ABOUT: Readonly<Record<string, string>> = {
  "network-policy": "enforces NetworkPolicies",
  metrics: "serves kubectl top and autoscalers",
  "load-balancer": "gives LoadBalancer Services the site address",
  devices: "offers serial ports, printers, cameras, accelerators and GPUs to pods",
  registry: "accepts pushed images, and gives them to every box",
  ingress: "serves Ingresses with Traefik",
};
const TIMEOUT = durationFlag({ name: "timeout", doc: "how long to wait for all boxes", default: "3m" });

/** Fetches the Kubernetes part of the agent's status. Rejects with `command-failed` if the agent does not run Kubernetes. */
async function readKubernetes(apis: readonly ApiAddress[]): Promise<KubernetesReport> {
  const { kubernetes } = await firstStatus(apis);
  if (!kubernetes)
    throw new TrivetError("command-failed", "Kubernetes is disabled on this box. Use a box that runs it.");
  return kubernetes;
}

function stateOf(name: string, { addons, boxes }: KubernetesReport): string {
  const ready = boxes.filter(({ isReady }) => isReady);
  const count = ready.filter((box) => box.addons.includes(name)).length;
  if (!addons.includes(name)) return count > 0 ? "stopping" : "disabled";
  return count > 0 && count === ready.length ? "enabled" : "starting";
}

const list: Command = {
  name: "list",
  summary: "list the add-ons and their states",
  flags: [JSON_FLAG, API_FLAG],
  async run(args) {
    const report = await readKubernetes(resolveApis(args));
    const addons = ADDON_NAMES.map((name) => ({
      name,
      state: stateOf(name, report),
      about: ABOUT[name] ?? "",
    }));
    printResult(args, addons, drawTable(["ADD-ON", "STATE", "ABOUT"], addons.map(Object.values)));
  },
};

function switchCommand(verb: "enable" | "disable"): Command {
  return {
    name: verb,
    summary: `${verb} an add-on for the whole cluster, and wait until that has taken effect`,
    operands: "NAME",
    flags: [TIMEOUT, DATA_FLAG, API_FLAG],
    async run(args) {
      const name = args.operand === "gpu" ? "devices" : args.operand;
      const isEnabled = verb === "enable";
      await readKubernetes(resolveApis(args));
      if (isEnabled && name === "registry" && explicitUrls(args).length === 0) requireRegistryPackages();
      await callAgent(
        apisForAdmin(args),
        "/kubernetes/addon",
        undefined,
        JSON.stringify({ name, isEnabled }),
      );
      await waitUntil(
        `the change of the add-on ${name} to take effect on all boxes`,
        TIMEOUT.readMs(args),
        async () => {
          const status = await firstStatus(resolveApis(args));
          if (!status.kubernetes) return "Kubernetes is not running yet.";
          return stateOf(name, status.kubernetes) === `${verb}d` ? null : describeKubernetes(status);
        },
      );
      printLines([`The add-on ${name} is ${verb}d.`]);
    },
  };
}

function requireRegistryPackages(): void {
  if (findTool("docker-registry") && findTool("skopeo")) return;
  const install = "systemctl mask docker-registry && apt install docker-registry skopeo";
  throw new TrivetError(
    "command-failed",
    `The add-on registry needs two packages. On every box, run: ${install}`,
  );
}

export const addonCommand: TopLevel<CommandGroup> = {
  name: "addon",
  subcommands: [list, switchCommand("enable"), switchCommand("disable")],
};
