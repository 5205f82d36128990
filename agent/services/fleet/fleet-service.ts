import { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import { stopping } from "../../core/replica/sql-errors.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Problem } from "../../core/status/problems.ts";
import type { Service, ServiceRoute } from "../../core/status/service.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Enrolment } from "../../protocol/documents/enrolment.ts";
import { ENROLMENT_BYTES_MAX } from "../../protocol/documents/limits.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import type { RevokedPerson } from "../../protocol/tunnel/grant.ts";
import type { AppsLink } from "./apps-link.ts";
import type { NodeFleetStatus, SiteView } from "./fleet-report.ts";
import type { FleetSite, FleetSiteOptions } from "./fleet-site.ts";
import { ENROLMENT, FLEET_OBJECTS, PROGRAM_CONFIG_KIND } from "./store/fleet-objects.ts";

/** The site's report, and whether any of its nodes is connected to the broker. */
export type FleetStatus = FleetReport & { readonly isLinked: boolean };

interface FleetServiceOptions extends FleetSiteOptions, Pick<SiteView, "names"> {}

/**
 * The only part of the fleet's code that every agent loads. It loads `FleetSite` when the store has an enrolment, when the box has a site
 * file, or when an operator enrols the site through this node.
 */
export class FleetService implements Service {
  readonly routes: readonly ServiceRoute[] = [
    { path: "/fleet", roles: { GET: "monitor" }, handle: () => ({ report: this.status() }) },
    {
      path: "/apps",
      roles: { GET: "monitor" },
      handle: async () => ({ apps: (await this.apps?.list()) ?? [] }),
    },
    // Log lines may contain secrets, so they need a higher role.
    {
      path: "/apps/evidence",
      roles: { GET: "reader" },
      handle: (_body, parameters) => ({
        evidence: this.apps?.evidenceOf(parameters.text("app") ?? "") ?? null,
      }),
    },
    {
      path: "/fleet/join",
      roles: { POST: "admin" },
      bodyBytesMax: ENROLMENT_BYTES_MAX,
      handle: (body) => this.#join(Buffer.from(body).toString()),
    },
  ];
  readonly #options: FleetServiceOptions;
  /** Watches for an enrolment until `#site` takes over. */
  readonly #watching: Scope;
  #site: FleetSite | null = null;
  /** True while this box knows that its site belongs to no fleet. */
  #isStandalone = false;

  constructor(options: FleetServiceOptions) {
    this.#options = options;
    const { siteFile, defineTokens, updates, scope, logger } = options;
    this.#watching = scope.child();
    const mirror = new ObjectMirror({
      ...options,
      ...FLEET_OBJECTS,
      scope: this.#watching,
      read: () => true,
    });
    const follow = (): void => {
      const isInFleet = siteFile !== null || mirror.all?.has(ENROLMENT);
      this.#isStandalone = !isInFleet && mirror.all !== null;
      if (!isInFleet) defineTokens([]);
      (isInFleet ? this.#load() : updates.follow(null)).catch((reason: unknown) => {
        if (!scope.isClosed) logger.log("error", "Cannot start the fleet service.", { reason });
      });
    };
    mirror.onChanged(follow);
    // Do not wait for the cluster, which may have no quorum until it gets the credentials in the file. See `TheftRecovery`.
    if (siteFile !== null) follow();
  }

  /** The topic filters that select the messages to send to head office. */
  get sentTopics(): readonly string[] {
    return this.#site?.sentTopics ?? [];
  }

  /** Null unless the site belongs to a fleet. */
  get enrolment(): Enrolment | null {
    return this.#site?.enrolment ?? null;
  }

  /** The people whom head office has revoked. Null until this box knows them. */
  get revokedPeople(): readonly RevokedPerson[] | null {
    if (this.#site !== null) return this.#site.revokedPeople;
    return this.#isStandalone ? [] : null;
  }

  /** True while any box is locking out a thief. Until that is done, `enrolment` does not know of the theft. */
  get isRecoveringFromTheft(): boolean {
    const others = [...this.#options.bus.peers().values()].map(
      ({ up, presence }) => up && presence?.extra?.["fleet"],
    );
    return [this.presence(), ...others].some((status) => fieldsOf(status)["isCuring"] === true);
  }

  /** Null until the fleet has apps. */
  get apps(): AppsLink | null {
    return this.#site?.apps ?? null;
  }

  metrics(text: MetricsText): void {
    this.apps?.metrics(text);
  }

  presence(): NodeFleetStatus | null {
    return this.#site?.reporter.nodeStatus ?? null;
  }

  status(): FleetStatus | null {
    const site = this.#site;
    return site?.report ? { ...site.report, isLinked: site.reporter.isLinked } : null;
  }

  problems(): readonly Problem[] {
    return this.#site?.reporter.problems ?? [];
  }

  async lookFor(nodeId: string): Promise<string | null> {
    return this.#site?.lookFor(nodeId) ?? null;
  }

  onStatus(status: AgentStatus): void {
    const { bus, names } = this.#options;
    this.#site?.onStatus({ status, peers: bus.peers(), names });
  }

  /** Calls `decryptProgramConfig` for an object with a program's configuration. Returns null if nothing in the object is sealed. Throws `busy` until the enrolment is loaded. */
  decrypt(kind: string, body: Uint8Array): string | null {
    const text = kind === PROGRAM_CONFIG_KIND ? Buffer.from(body).toString() : "";
    if (!text.includes('"sealed"')) return null;
    if (this.#site?.enrolment) return this.#site.decryptProgramConfig(text);
    throw new TrivetError("busy", "This node has not read the site's key yet. Try again.");
  }

  /** Enrols the site with a file from `trivet site create`. `fault` says why the site cannot connect to the broker, or is null. */
  async #join(siteFile: string): Promise<{ readonly joined: true; readonly fault: string | null }> {
    const { enroller } = await this.#load();
    const joinId = await enroller.join(siteFile);
    return { joined: true, fault: await enroller.linkFault(joinId) };
  }

  async #load(): Promise<FleetSite> {
    const { FleetSite } = await import("./fleet-site.ts");
    if (this.#options.scope.isClosed) throw stopping();
    void this.#watching.close();
    this.#site ??= new FleetSite(this.#options);
    return this.#site;
  }
}
