import { Stuck } from "../checks/violation.ts";
import { isWhole } from "./calm-site.ts";
import type { Site, SiteBox } from "./site-box.ts";
import { NOBODY } from "./world.ts";

const FORMED_MS_MAX = 120_000;
export const POLL_MS = 250;

/** Runs a scenario that is written as a script: first this happens to the site, then that must hold. */
export class SiteStory {
  readonly #site: Site;
  readonly #name: string;

  constructor(site: Site, name: string) {
    this.#site = site;
    this.#name = name;
  }

  /** Starts the boxes, and runs `script` once they have formed a site. Resolves with the failure, or null. */
  async tell(script: () => Promise<void>): Promise<unknown> {
    const { world, boxes } = this.#site;
    for (const box of boxes) box.start();
    this.until(
      () => isWhole(this.#site) && this.leader !== undefined,
      FORMED_MS_MAX,
      "the site has not formed",
    )
      .then(script)
      .then(
        () => world.end({ kind: "done", error: null }),
        (error: unknown) => world.end({ kind: "violation", error }),
      );
    const end = await world.run();
    for (const { process } of boxes) process?.died();
    return end.error;
  }

  /** The leader of the highest term. */
  get leader(): SiteBox | undefined {
    const states = this.#site.boxes.map(({ process }) => process?.status.raft);
    const term = Math.max(...states.map((state) => (state?.role === "leader" ? state.term : 0)));
    return this.#site.boxes[states.findIndex((state) => state?.role === "leader" && state.term === term)];
  }

  sleep(ms: number): Promise<void> {
    return new Promise((resolve) => this.#site.world.at(ms, NOBODY, resolve));
  }

  /** Resolves once `isMet` returns true. Fails the run with `otherwise` after `timeoutMs`. */
  async until(isMet: () => boolean | Promise<boolean>, timeoutMs: number, otherwise: string): Promise<void> {
    const { world } = this.#site;
    for (const endMs = world.nowMs + timeoutMs; !(await isMet()); await this.sleep(POLL_MS))
      this.expect(world.nowMs < endMs, otherwise);
  }

  expect(isMet: boolean, otherwise: string): void {
    const { world, boxes } = this.#site;
    if (!isMet)
      throw new Stuck(
        `at ${Math.round(world.nowMs)} ms of ${this.#name}, ${otherwise}: ${boxes.join(" / ")}`,
      );
  }
}
