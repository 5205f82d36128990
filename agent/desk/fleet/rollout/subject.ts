import { PATCHES } from "../../../protocol/artifacts/artifact.ts";
import type { FleetBroker } from "../../../server/fleet/fleet-broker.ts";
import type { Copy } from "../../../server/fleet/published.ts";
import { Resender } from "../../../server/fleet/resender.ts";
import { bytesOf, type Rollout, type RolloutStep } from "./rollout.ts";
import { listStanding, progressOf, type SiteProgress, sentDocument } from "./site-progress.ts";

/** One site, as a poll has found it. */
export interface SiteView {
  /** False if what the site says may be out of date. */
  readonly hasAnswered: boolean;
  /** The version of the site's document. Null if it has none, and undefined if the site has never reported. */
  readonly seen: number | null | undefined;
  /** Names the site's problems, so that a rollout which has not reached the site yet is not blamed for them later. */
  standing(): readonly string[];
  progress(step: RolloutStep, standing: readonly string[] | undefined): SiteProgress;
}

/** The document that a rollout changes: the fleet's, or one app's. The methods reject as those of `FleetBroker` do. */
export interface Subject {
  readonly broker: FleetBroker;
  readonly copy: Copy<{ readonly version: number }>;
  /** What to tell the operator when the rollout is undone. */
  readonly undoNote?: string | undefined;
  /** True if a step that has no site in the last poll may still reach some. */
  readonly mayLackSites?: boolean;
  publish(document: Buffer): Promise<void>;
  /** `timeoutMs` is how long the slowest site may take to respond. */
  poll(timeoutMs: number): Promise<ReadonlyMap<string, SiteView>>;
  /** Sends the document again to the sites that the last poll has found without it. */
  resend?(): Promise<unknown>;
}

export function fleetSubject(broker: FleetBroker, { steps, undo, software }: Rollout): Subject {
  const resender = new Resender(broker);
  const [first = undo] = steps;
  const sent = new Map(
    [...steps, undo].map((step) => [
      step,
      sentDocument("fleet", step.version, bytesOf(step), step === undo ? undefined : software),
    ]),
  );
  return {
    broker,
    copy: broker.published.document(""),
    undoNote: Object.hasOwn(software, PATCHES)
      ? "The undo keeps the patches from further boxes. It cannot remove them from a box that has them."
      : undefined,
    publish: (document) => broker.publish("", document),
    resend: () => resender.resend(),
    async poll(timeoutMs) {
      const views = Array.from(await broker.reports({ timeoutMs }), ([site, polled]): [string, SiteView] => {
        const { report, hasAnswered } = polled;
        resender.onReport(site, polled);
        return [
          site,
          {
            hasAnswered: hasAnswered && report !== null,
            seen: report?.seen.fleet,
            standing: () => (report ? listStanding(report, first.version) : []),
            progress: (step, standing) =>
              progressOf(
                site,
                polled,
                sent.get(step) ?? sentDocument("fleet", step.version, bytesOf(step)),
                standing,
              ),
          },
        ];
      });
      return new Map(views);
    },
  };
}
