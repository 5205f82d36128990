import { existsSync } from "node:fs";
import { runProgram } from "../../platform/process/run-program.ts";
import { type Part, SETTLED_MS } from "./part.ts";

export interface Unit {
  readonly name: string;
  /** `idle` covers a unit that is stopped, starting or stopping. */
  readonly state: "up" | "idle" | "failed";
  /** How long the unit is meant to stay up. A unit that was started but not enabled stays up `until reboot`. An unmet condition makes it `skipped`. */
  readonly lifetime: "always" | "until reboot" | "on demand" | "skipped";
  /** Identifies the unit's last start. */
  readonly invocation: string;
  /** How often systemd has restarted the unit by itself. */
  readonly restarts: number;
  /** See `Part`. */
  readonly isUnsettled: boolean;
}

const ALL = ["*.service", "*.socket", "*.timer", "*.path"];
/** The agent starts, stops and checks the Kubernetes programs itself. The boot deadline and the first boot's report end by themselves. */
const IGNORED = /^trivet-(?:kube@|boot-deadline\.|card-status\.)/;
const PROPERTIES = [
  ...([
    "Id",
    "LoadState",
    "ActiveState",
    "SubState",
    "UnitFileState",
    "Type",
    "TriggeredBy",
    "BusName",
  ] as const),
  ...([
    "InvocationID",
    "NRestarts",
    "ActiveEnterTimestampMonotonic",
    "ConditionResult",
    "ConditionTimestamp",
  ] as const),
];
const TIMEOUT_MS = 60_000;

/** The output of `systemctl show` for one unit. See org.freedesktop.systemd1(5). */
type Properties = Partial<Record<(typeof PROPERTIES)[number], string>>;

/** Returns the units that match these names or patterns, except for missing, masked and transient ones. Rejects if systemctl fails. */
export async function readUnits(patterns: readonly string[] = ALL): Promise<readonly Unit[]> {
  if (patterns.length === 0 || !existsSync("/run/systemd/system")) return [];
  const args = ["show", "--all", `--property=${PROPERTIES.join()}`, "--", ...patterns];
  const stdout = await runProgram("systemctl", args, { timeoutMs: TIMEOUT_MS });
  return stdout
    .split("\n\n")
    .map((block): Properties => Object.fromEntries(block.split("\n").map((line) => line.split("="))))
    .filter(({ Id, UnitFileState }) => Id && !IGNORED.test(Id) && UnitFileState !== "transient")
    .filter(({ LoadState }) => LoadState !== "not-found" && LoadState !== "masked")
    .map(toUnit);
}

export function isRunning({ state, isUnsettled }: Unit): boolean {
  return state === "up" && !isUnsettled;
}

/** Decides whether a unit works after an update. `before` is undefined if systemd had not loaded the unit before the update. */
export function judgeUnit(now: Unit, before: Unit | undefined, hasRebooted: boolean): Part {
  const { name, state, lifetime, invocation, restarts } = now;
  const wasPermanent = before?.state === "up" && before.lifetime === "always";
  const mustBeUp =
    (wasPermanent && lifetime === "skipped") ||
    (lifetime === "always" && before?.state !== "idle") ||
    (lifetime === "until reboot" && before?.state === "up" && !hasRebooted);
  if (mustBeUp) return { name, works: state === "up", run: invocation };
  // A job stays `failed` until it runs again, which must not block the release that repairs it.
  const isOldFailure = before?.state === "failed" && before.invocation === invocation;
  return { name, works: state !== "failed" || isOldFailure, run: `${restarts}` };
}

function toUnit(unit: Properties): Unit {
  const restarts = Number(unit.NRestarts ?? 0);
  // systemd and `hrtime` both read CLOCK_MONOTONIC.
  const upMs = Number(process.hrtime.bigint()) / 1e6 - Number(unit.ActiveEnterTimestampMonotonic) / 1e3;
  return {
    name: unit.Id ?? "",
    state: stateOf(unit),
    lifetime: lifetimeOf(unit),
    invocation: unit.InvocationID ?? "",
    restarts,
    isUnsettled: restarts > 0 && upMs < SETTLED_MS,
  };
}

function stateOf({ LoadState, ActiveState, SubState }: Properties): Unit["state"] {
  if (LoadState !== "loaded" || ActiveState === "failed" || SubState?.includes("auto-restart"))
    return "failed";
  return ActiveState === "active" || ActiveState === "reloading" ? "up" : "idle";
}

function lifetimeOf(unit: Properties): Unit["lifetime"] {
  if (unit.ConditionTimestamp && unit.ConditionResult === "no") return "skipped";
  if (unit.Type === "oneshot" || unit.TriggeredBy) return "on demand";
  if (unit.UnitFileState === "enabled") return "always";
  // D-Bus starts the first kind when it is called. The second kind serves one login or one connection.
  return unit.BusName || unit.Id?.includes("@") ? "on demand" : "until reboot";
}
