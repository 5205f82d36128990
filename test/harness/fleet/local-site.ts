import type { ChildProcess } from "node:child_process";
import {
  appendFileSync,
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import type { Test } from "tap";
import type { StatusResponse } from "../../../agent/cli/format-status.ts";
import type { AgentProcess } from "../agent-process.ts";
import { newKeyFile } from "../key-cluster.ts";
import { changesIn } from "../problems.ts";
import { startTrivet } from "../run-trivet.ts";
import { TestCluster } from "../test-cluster.ts";
import { DEADLINE_MS, until } from "../until.ts";
import type { HeadOffice } from "./head-office.ts";

export const WAIT_MS = 3 * DEADLINE_MS;

/** Agents on loopback, each with a real installer. Its hooks install nothing: they write to a journal, and run the test's script. */
export class LocalSite {
  readonly cluster: TestCluster;
  readonly #directory: string;
  readonly #installers: readonly ChildProcess[];

  static async start(
    t: Test,
    office: Pick<HeadOffice, "path">,
    size: number,
    args: readonly string[],
  ): Promise<LocalSite> {
    // Socket paths must be short.
    const directory = mkdtempSync(join(tmpdir(), "trivet-site-"));
    const at = (name: string): string => join(directory, name);
    cpSync(office.path("secrets/artifact.key.pem"), at("keys/shop.pem"));
    for (const name of ["journal", "script"]) appendFileSync(at(name), "");
    const hook = `#!/bin/sh\nBOX=$(basename "$(dirname "$FW_STATE_DIR")")\necho "$BOX $FW_PHASE $FW_NAME $FW_VERSION" >>${at("journal")}\n. ${at("script")}\n`;
    for (const phase of ["check", "install", "verify", "rollback", "cleanup"]) {
      mkdirSync(at(`hooks/${phase}`), { recursive: true });
      writeFileSync(at(`hooks/${phase}/50-test`), hook, { mode: 0o755 });
    }
    const key = await newKeyFile(directory);
    const names = Array.from({ length: size }, (_, nth) => `n${nth + 1}`);
    const installers = names.map((name) =>
      startTrivet([
        "installer",
        "--state",
        at(name),
        "--hooks",
        at("hooks"),
        "--keys",
        at("keys"),
        "--socket",
        at(`${name}.root`),
        "--agent-socket",
        at(`${name}.sock`),
      ]),
    );
    for (const { stderr } of installers) stderr?.resume();
    await until(
      "the installers listen",
      WAIT_MS,
      async () => names.every((name) => existsSync(at(`${name}.sock`))) || null,
    );
    const cluster = await TestCluster.start(size, (name) => [
      "--key",
      key,
      "--artifact-keys",
      at("keys"),
      "--installer-socket",
      at(`${name}.sock`),
      ...args,
    ]);
    t.teardown(async () => {
      for (const installer of installers) installer.kill("SIGKILL");
      await cluster.end();
      rmSync(directory, { recursive: true, maxRetries: 3 });
    });
    return new LocalSite(cluster, directory, installers);
  }

  private constructor(cluster: TestCluster, directory: string, installers: readonly ChildProcess[]) {
    this.cluster = cluster;
    this.#installers = installers;
    this.#directory = directory;
  }

  async starveInstallers(ms: number): Promise<void> {
    for (const installer of this.#installers) installer.kill("SIGSTOP");
    await delay(ms);
    for (const installer of this.#installers) installer.kill("SIGCONT");
  }

  /** Sets the shell code that every hook runs. It may use `$BOX`. */
  setScript(script: string): void {
    writeFileSync(join(this.#directory, "script"), script);
  }

  /** The hooks that have run for a release, such as `n1 install`, in order. */
  journal(name: string, version: string): readonly string[] {
    const lines = readFileSync(join(this.#directory, "journal"), "utf8").split("\n");
    return lines
      .filter((line) => line.endsWith(` ${name} ${version}`))
      .map((line) => line.split(" ", 2).join(" "));
  }

  /** The path of the socket through which the agent, or root, reaches a box's installer. */
  socketOf({ name }: AgentProcess, who: "sock" | "root"): string {
    return join(this.#directory, `${name}.${who}`);
  }

  /** Waits until a summary of the first running agent's status matches. It has one line each for the state, the software and each problem of a change. */
  async untilShown(...patterns: readonly RegExp[]): Promise<string> {
    let summary = "";
    return until(patterns.join(), WAIT_MS, async () => {
      const agent = this.cluster.agents.find(({ isRunning }) => isRunning);
      const { fleet, update, problems }: Partial<StatusResponse> =
        (await agent?.status().catch(() => null)) ?? {};
      const software = Object.entries(update?.software ?? {}).map((each) => `installed ${each.join(" ")}`);
      summary = [
        `${fleet?.state} ${fleet?.seen.fleet}`,
        ...software,
        ...changesIn(fleet?.problems ?? problems),
      ].join("\n");
      return patterns.every((pattern) => pattern.test(summary)) ? summary : null;
    }).catch((error: Error) => Promise.reject(new Error(`${error.message}\n${summary}`)));
  }
}
