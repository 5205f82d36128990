import type { Bus } from "../core/bus/bus.ts";
import { findReachable } from "../core/membership/find-node.ts";
import { describeHardware, HARDWARE_PARTS } from "../core/placement/measure/hardware.ts";
import type { AgentContext } from "../core/startup/agent-context.ts";
import type { Service, ServiceRoute } from "../core/status/service.ts";
import { parseJsonObject } from "../platform/encoding/codec.ts";
import { Budget } from "../platform/limits/budget.ts";
import { ProgramError, runProgram } from "../platform/process/run-program.ts";
import { TrivetError } from "../platform/trivet-error.ts";

const RESTART = "agent/restart";
const DOCTOR_MS = 40_000;
const TIMEOUT_MS = 5_000;
/** The agent stops after this delay, so that it first responds to the request. */
const RESTART_DELAY_MS = 250;

/** A running agent. `epoch` changes at each start. */
export interface RunningAgent {
  readonly id: string;
  readonly name: string;
  readonly epoch: number;
}

interface MaintenanceOptions extends Pick<AgentContext, "settings" | "manager" | "restart" | "scope"> {
  readonly nodeId: string;
  readonly data: { readonly epoch: number };
  readonly bus: Pick<Bus, "peers" | "request" | "handle">;
}

/** The routes behind `trivet node show`, `doctor` and `node restart`: what a person would otherwise log in for. */
export class Maintenance implements Service {
  readonly routes: readonly ServiceRoute[] = [
    { path: "/doctor", roles: { GET: "reader" }, handle: () => this.#processes.run(runDoctor) },
    {
      path: "/hardware",
      roles: { GET: "reader" },
      handle: () => this.#processes.run(() => this.#hardware()),
    },
    { path: "/agents", roles: { GET: "monitor" }, handle: () => ({ agents: this.#agents }) },
    {
      path: "/agents/restart",
      roles: { POST: "local" },
      bodyBytesMax: 1024,
      handle: (body) => this.#restart(body),
    },
  ];
  readonly #options: MaintenanceOptions;
  /** `doctor` and `hardware` each start a process, and a small box has room for only one. */
  readonly #processes = new Budget({ requestsMax: 1, bytesMax: 0 });

  constructor(options: MaintenanceOptions) {
    this.#options = options;
    options.scope.defer(options.bus.handle(RESTART, () => this.#restartHere()));
  }

  get #agents(): readonly RunningAgent[] {
    const { nodeId, settings, data, bus } = this.#options;
    const others = [...bus.peers().values()].filter(({ up }) => up);
    return [
      { id: nodeId, name: settings.name, epoch: data.epoch },
      ...others.map(({ nodeId: id, presence, epoch }) => ({ id, name: presence?.name ?? "", epoch })),
    ];
  }

  async #hardware(): Promise<object> {
    const found = await describeHardware(HARDWARE_PARTS, this.#options.scope.signal);
    return Object.fromEntries(HARDWARE_PARTS.map((part, nth) => [part, found[nth] || null]));
  }

  /** Takes `{"node"}`, a name or an id. Responds with that agent as it was before the restart. */
  async #restart(body: Uint8Array): Promise<RunningAgent> {
    const { nodeId, bus } = this.#options;
    const wanted = String(parseJsonObject(body)?.["node"]);
    const { agent } = findReachable(
      wanted,
      this.#agents.map((agent) => ({ nodeId: agent.id, name: agent.name, agent })),
    );
    if (agent.id === nodeId) this.#restartHere();
    else await bus.request(agent.id, RESTART, new Uint8Array(), { timeoutMs: TIMEOUT_MS });
    return agent;
  }

  #restartHere(): Uint8Array {
    const { settings, manager, restart, scope } = this.#options;
    if (manager === null)
      throw new TrivetError(
        "bad-request",
        `systemd does not run the agent of ${settings.name}, so nothing would start it again. Nothing was changed.`,
      );
    scope.timeout().set(RESTART_DELAY_MS, () => restart("an operator has requested a restart"));
    return new Uint8Array();
  }
}

/** Runs `trivet doctor` in a child process. The child gets this agent's flags and environment, so it finds the same settings. */
async function runDoctor(): Promise<object> {
  const [, program = "", , ...flags] = process.argv;
  const args = [program, "doctor", "--json", ...flags];
  const env = { ...process.env, TRIVET_API: "" };
  let reason = "it has printed no result";
  const printed = await runProgram(process.execPath, args, { timeoutMs: DOCTOR_MS, env }).catch((error) => {
    if (!(error instanceof ProgramError)) throw error;
    reason = error.reason;
    // `doctor` exits with 3 when it finds a problem, and then it has a result.
    return error.stdout;
  });
  const result = parseJsonObject(printed);
  if (result === null) throw new TrivetError("command-failed", `doctor has failed: ${reason}`);
  return result;
}
