import type { ProblemId } from "../../core/status/problem-kinds.ts";
import { worstSeverity } from "../../core/status/problems.ts";
import type { Context } from "../../platform/async/context.ts";
import { Backoff } from "../../platform/async/retry.ts";
import { type Clock, systemClock } from "../../platform/clock.ts";
import { systemRandom } from "../../platform/random.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { DocumentName, FleetDocument } from "../../protocol/documents/fleet-document.ts";
import { fleetTopics, formatResent, type Resent } from "../../protocol/link/topics.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import { describeSites } from "./describe-sites.ts";
import type { FleetBroker, PolledSite } from "./fleet-broker.ts";
import { keyIdsOf } from "./fleet-file.ts";
import type { Copy, Signed } from "./published.ts";

/** A site that gets a document in the usual way has reported that within this time. */
const GRACE_MS = 20_000;
/** The wait between two attempts for one site doubles up to the second value, because its link may be metered. */
const AGAIN_MS = 120_000;
const AGAIN_MS_MAX = 6 * 3_600_000;
/** One round serves this many sites, so that a broker that has lost everything is not flooded when it returns. */
const SITES_AT_ONCE = 100;
const ROUND_MS = 5_000;

interface ResenderOptions {
  readonly clock?: Clock;
  /** How long a site must have been behind before it gets anything. */
  readonly graceMs?: number;
}

interface FollowOptions extends Pick<Context, "scope" | "logger"> {
  /** The sites whose own documents are followed. */
  readonly sites: readonly string[];
  /** Called when a document has changed, with its site, or with "" for the fleet-wide document. */
  readonly onPublished: (site: string) => void;
}

/**
 * Sends the documents and the list of revoked grants again to a site whose report shows that it lacks them. They go to that site alone, and
 * are not retained. So this works whichever node of the broker the site uses, a site that lies costs only itself, and nothing that
 * another desk has published is overwritten.
 */
export class Resender {
  readonly #broker: FleetBroker;
  readonly #clock: Clock;
  readonly #graceMs: number;
  readonly #keyId: string | undefined;
  /** The latest report of each site that is online. */
  readonly #reports = new Map<string, FleetReport>();
  /** The sites that are behind. `versions` identifies what a site lacks, so that a newer document does not wait for the backoff. */
  readonly #behind = new Map<
    string,
    { readonly versions: string; readonly backoff: Backoff; dueMs: number }
  >();

  constructor(broker: FleetBroker, { clock = systemClock, graceMs = GRACE_MS }: ResenderOptions = {}) {
    this.#broker = broker;
    this.#clock = clock;
    this.#graceMs = graceMs;
    this.#keyId = keyIdsOf(broker.fleet).at(-1);
  }

  /** Call this whenever a site reports, connects or disconnects. */
  onReport(site: string, { hasAnswered, report }: PolledSite): void {
    if (hasAnswered && report !== null) this.#reports.set(site, report);
    else for (const map of [this.#reports, this.#behind]) map.delete(site);
  }

  /** Runs one round, and resolves with the sites that it has sent something to. Rejects with `broker-unreachable`. */
  async resend(): Promise<readonly string[]> {
    const served: string[] = [];
    for (const [site, report] of this.#reports) {
      const missing = this.#findMissing(site, report);
      if (!this.#isDue(site, missing.map(({ name, version }) => `${name} ${version}`).join())) continue;
      const { resent } = fleetTopics({ fleet: this.#broker.fleet.fleet, site });
      for (const message of missing) await this.#broker.send(resent, formatResent(message));
      if (served.push(site) === SITES_AT_ONCE) break;
    }
    return served;
  }

  /**
   * Runs rounds until the scope closes. Meanwhile it saves what any desk publishes, so that this directory still has that when the broker
   * does not. Resolves once it has read the broker's documents, and rejects with `broker-unreachable`.
   */
  async follow({ sites, onPublished, scope, logger }: FollowOptions): Promise<void> {
    const { published } = this.#broker;
    const owners = new Map<Copy<unknown>, string | null>(
      ["", ...sites].map((site) => [published.document(site), site]),
    );
    owners.set(published.revocations, null);
    const copies = new Map([...owners.keys()].map((copy) => [copy.topic, copy]));
    const take = (copy: Copy<unknown>, received: Buffer | null): void => {
      const before = copy.newest;
      const site = owners.get(copy) ?? null;
      try {
        const newest = copy.update(received);
        if (received && newest?.bytes.equals(received) && !copy.readFile()?.equals(received))
          copy.save(received);
      } catch (reason) {
        if (!isTrivetError(reason)) throw reason;
        logger.log("warn", "Cannot keep a copy of what was published.", { reason });
      }
      if (site !== null && copy.newest !== before) onPublished(site);
    };
    await this.#broker.follow([...copies.keys()], (topic, payload) => {
      const copy = copies.get(topic);
      if (copy !== undefined) take(copy, payload);
    });
    scope.every(ROUND_MS, async () => {
      // A broker whose node is failing may not deliver what a command in this directory publishes.
      for (const copy of [published.document(""), published.revocations]) take(copy, null);
      const served = await this.resend().catch((error: unknown) => {
        // The owner of the connection notices that it has ended.
        if (isTrivetError(error, "broker-unreachable")) return [];
        throw error;
      });
      if (served.length > 0) logger.log("info", "Sent documents again.", { sites: describeSites(served) });
    });
  }

  /** Counts an attempt if it returns true. `versions` is empty if the site lacks nothing. */
  #isDue(site: string, versions: string): boolean {
    if (versions === "") {
      this.#behind.delete(site);
      return false;
    }
    const nowMs = this.#clock.nowMs();
    let behind = this.#behind.get(site);
    if (behind?.versions !== versions) {
      behind = {
        versions,
        backoff: new Backoff(AGAIN_MS, AGAIN_MS_MAX, systemRandom),
        dueMs: nowMs + this.#graceMs,
      };
      this.#behind.set(site, behind);
    }
    if (nowMs < behind.dueMs) return false;
    behind.dueMs = nowMs + behind.backoff.nextMs();
    return true;
  }

  #findMissing(site: string, report: FleetReport): readonly (Resent & { readonly version: number })[] {
    // Such a site cannot store a document. It reports again when it can.
    if (worstSeverity(report.problems) === "critical") return [];
    const { published } = this.#broker;
    const documents = (["fleet", "site"] as const).flatMap((name) => {
      const newest = published.document(name === "fleet" ? "" : site).newest;
      if (newest === null || !this.#lacks(report, name, newest)) return [];
      return [{ name, bytes: newest.bytes, version: newest.content.version }];
    });
    const list = published.revocations.newest;
    if (list === null || !(report.revokedMs < list.content.signedMs)) return documents;
    return [...documents, { name: "revoked", bytes: list.bytes, version: list.content.signedMs }];
  }

  #lacks(
    { seen, trusts, problems }: FleetReport,
    name: DocumentName,
    { content: { version }, digest }: Signed<FleetDocument>,
  ): boolean {
    const find = (wanted: ProblemId) => problems.find(({ id, subject }) => id === wanted && subject === name);
    const has = Number(seen[name]);
    const refusal = find("a-document-is-refused");
    // The site may have a newer document from another desk. But a version does not count if its key has been revoked.
    if (has > version && trusts.includes(this.#keyId ?? "") && !find("a-signing-key-is-revoked"))
      return false;
    // A site reports that it has refused a broker's older copy until the right document arrives, even if it has that already.
    return refusal ? refusal.digest !== digest : has !== version;
  }
}
