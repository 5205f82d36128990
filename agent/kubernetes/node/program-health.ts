import { once } from "node:events";
import { get } from "node:http";
import { messageOf } from "../../platform/trivet-error.ts";
import { PORTS, type ProgramName } from "../box-spec.ts";
import type { KubeClient } from "./kube-client.ts";

/** containerd has no check of its own here: the Node is not ready without it. */
export type CheckedProgram = Exclude<ProgramName, "containerd">;

const CHECKS: Readonly<Record<CheckedProgram, { port: number; path: string; isTls: boolean }>> = {
  "kube-apiserver": { port: PORTS.api, path: "/readyz", isTls: true },
  kubelet: { port: PORTS.kubeletHealth, path: "/healthz", isTls: false },
  "kube-proxy": { port: PORTS.proxyHealth, path: "/livez", isTls: false },
  coredns: { port: PORTS.dnsHealth, path: "/ready", isTls: false },
  "kube-controller-manager": { port: PORTS.controllerManager, path: "/healthz", isTls: true },
  "kube-scheduler": { port: PORTS.scheduler, path: "/healthz", isTls: true },
};
const CHECK_MS = 5_000;
/** A running program counts as down after this many consecutive failed checks. An election in the datastore may fail one. */
const FAILURES_MAX = 3;

interface Down {
  readonly sinceMs: number;
  readonly reason: string;
  readonly failuresLeft: number;
}

/** Polls the health endpoints of this box's programs. */
export class ProgramHealth {
  readonly #client: KubeClient;
  /** The value is null for a program that passed its last check. */
  #results = new Map<CheckedProgram, Down | null>();

  constructor(client: KubeClient) {
    this.#client = client;
  }

  /** True if all have passed their last check. */
  get isCalm(): boolean {
    return [...this.#results.values()].every((down) => down === null);
  }

  isRunning(name: CheckedProgram): boolean {
    const down = this.#results.get(name);
    return down === null || (down !== undefined && down.failuresLeft > 0);
  }

  /** Returns one message for each program that has been down since `beforeMs` or earlier. */
  troubles(beforeMs: number): readonly string[] {
    return [...this.#results].flatMap(([name, down]) =>
      down !== null && down.sinceMs <= beforeMs
        ? [`${name} is not ready (${down.reason}). See: journalctl -u trivet-kube@${name}`]
        : [],
    );
  }

  /** Checks these programs, and forgets all others. */
  async check(names: readonly CheckedProgram[], nowMs: number): Promise<void> {
    const results = names.map(async (name) => {
      const before = this.#results.get(name);
      const failuresLeft = (before === null ? FAILURES_MAX : (before?.failuresLeft ?? 0)) - 1;
      const down = await this.#ask(name).then(
        () => null,
        (error: unknown) => ({ sinceMs: before?.sinceMs ?? nowMs, reason: messageOf(error), failuresLeft }),
      );
      return [name, down] as const;
    });
    this.#results = new Map(await Promise.all(results));
  }

  async #ask(name: CheckedProgram): Promise<void> {
    const { port, path, isTls } = CHECKS[name];
    if (isTls) {
      (await this.#client.open({ port, path }, undefined, CHECK_MS)).resume();
      return;
    }
    const asked = get({ host: "127.0.0.1", port, path, agent: false, signal: AbortSignal.timeout(CHECK_MS) });
    const [answer] = await once(asked, "response");
    answer.destroy();
    if (answer.statusCode !== 200) throw new Error(`GET ${path} failed: status ${answer.statusCode}`);
  }
}
