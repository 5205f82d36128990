import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import type { IClientOptions } from "mqtt";
import type { CheckResult } from "../../cli/doctor/checks.ts";
import { isProblem, type Outcome, ok, problemsOr, skipped } from "../../cli/doctor/diagnose.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { parseEnrolment } from "../../protocol/documents/enrolment.ts";
import { DOCUMENT_BYTES_MAX } from "../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import type { BrokerAccess } from "../../protocol/link/broker-stream.ts";
import { PRIVATE_BYTES_MAX } from "../../protocol/link/private-message.ts";
import { fleetTopics, SITE_READS } from "../../protocol/link/topics.ts";
import { type Fleet, knownFleet, knownSite } from "../../server/fleet/fleet-file.ts";
import { Published } from "../../server/fleet/published.ts";
import { passwordPath } from "../../server/fleet/secret-files.ts";
import { findOfficeLogin, resolveBroker } from "../../server/fleet/with-broker.ts";
import { Probe, SILENCE_MS } from "./broker/probe.ts";
import { sitePaths } from "./directory/secrets.ts";
import type { SiteRequest } from "./publish.ts";

/** Without `--node`, this many new connections are tried, which a load balancer spreads over the nodes. */
const CONNECTIONS = 3;
const SITE_WRITES = ["online", "status", "data", "tunnelOut"] as const;
const NONCE_BYTES = 16;
const ACL_ADVICE = 'See "Restrict each site" in docs/fleet-server.md.';

export interface DoctorRequest extends SiteRequest {
  /** The URLs of the nodes of a broker cluster. */
  readonly nodes: readonly string[];
}

/** Checks the broker, and the rights of the site if the request names one. */
export async function checkBroker(request: DoctorRequest): Promise<readonly CheckResult[]> {
  const fleet = knownFleet();
  const site = request.site ? knownSite(fleet, request.site) : null;
  const { access, login } = resolveBroker(fleet, () => findOfficeLogin("operator"), request.connection);
  const checks = new BrokerChecks(fleet, access, {
    ...(login && { username: login.user, password: login.password }),
  });
  return checks.run(request.nodes, site);
}

function problem(text: string): Problem {
  return createProblem("the-fleets-broker-fails-a-check", "broker", text);
}

/**
 * The checks use the operator's login and a topic of their own. They never log in as the collector, as a rollout or as a site that is
 * online, because the broker may then disconnect that client.
 */
class BrokerChecks {
  readonly #fleet: Fleet;
  readonly #access: BrokerAccess;
  readonly #login: IClientOptions;
  /** All runs use the same topic, so that interrupted runs leave at most one retained message behind. */
  readonly #topic: string;
  readonly #results: CheckResult[] = [];
  /** The connections of the running check. */
  readonly #probes: Probe[] = [];

  constructor(fleet: Fleet, access: BrokerAccess, login: IClientOptions) {
    this.#fleet = fleet;
    this.#access = access;
    this.#login = login;
    this.#topic = `${fleetTopics({ fleet: fleet.fleet, site: "" }).echo}/doctor`;
  }

  async run(nodes: readonly string[], site: string | null): Promise<readonly CheckResult[]> {
    const { broker } = this.#access;
    const loginAdvice = `Check the address, the CA, and the password in ${passwordPath("operator")} or TRIVET_FLEET_BROKER.`;
    const logIn = (url: string) =>
      this.#check("login", loginAdvice, () =>
        this.#connect(url).then(() => [ok(`${url} accepts the login.`)]),
      );
    const messageAdvice = `Let this user publish and subscribe to trivet/1/fleet/${this.#fleet.fleet}/#.`;
    // All other checks would fail for the same reason.
    if (
      !(await logIn(broker)) ||
      !(await this.#check("messages", messageAdvice, () => this.#checkMessages()))
    )
      return this.#results;
    const reachable: string[] = [];
    for (const node of nodes) if (await logIn(node)) reachable.push(node);
    await this.#check("size", "Raise the broker's largest packet to 256 KiB.", () => this.#checkSize());
    if (Object.keys(this.#fleet.sites).some((name) => name.includes(".")))
      await this.#check("names", "Use site ids without a dot.", () => this.#checkDots());
    await this.#check(
      "retained",
      "Turn retained messages on, for all nodes. Without them, a site that connects later needs a running trivet fleet collect to get its documents.",
      () => this.#checkRetained(reachable),
    );
    await this.#check("last will", "Allow retained last wills, or dead sites seem to be online.", () =>
      this.#checkWill(),
    );
    await this.#check(
      "client id",
      "Make a login replace the earlier one with its id, or a site cannot move its connection to another box.",
      () => this.#checkTakeover(reachable),
    );
    await this.#check(
      "document",
      "Publish it again. Until then, trivet fleet collect and trivet fleet status send it to each site that lacks it.",
      () => this.#checkDocument(),
    );
    await this.#check("site", ACL_ADVICE, () => this.#checkSite(site));
    return this.#results;
  }

  /** Records the results, and gives each problem this remedy. Resolves with true if there is no problem. */
  async #check(check: string, remedy: string, find: () => Promise<readonly Outcome[]>): Promise<boolean> {
    const found = await find()
      .catch((error: unknown) => {
        if (isTrivetError(error, "broker-unreachable")) return [problem(error.message)];
        throw error;
      })
      .finally(() => Promise.all(this.#probes.splice(0).map((probe) => probe.close(true))));
    for (const outcome of found)
      this.#results.push({ check, ...outcome, ...(isProblem(outcome) && { remedy }) });
    return !found.some(isProblem);
  }

  async #connect(broker = this.#access.broker, options: IClientOptions = {}): Promise<Probe> {
    return this.#open({ ...this.#access, broker }, { ...this.#login, ...options });
  }

  async #open(access: BrokerAccess, options: IClientOptions): Promise<Probe> {
    const probe = await Probe.open(access, options);
    this.#probes.push(probe);
    return probe;
  }

  async #checkMessages(): Promise<readonly Outcome[]> {
    const probe = await this.#connect();
    for (const qos of [0, 1] as const)
      if (!(await probe.echoes(this.#topic, randomBytes(NONCE_BYTES), qos)))
        return [problem(`A message with QoS ${qos} on ${this.#topic} did not come back.`)];
    return [ok("Messages with QoS 0 and 1 arrive.")];
  }

  async #checkSize(): Promise<readonly Outcome[]> {
    const what = `Trivet's largest message, of ${PRIVATE_BYTES_MAX / 1_024} KiB,`;
    const isEchoed = await (await this.#connect()).echoes(this.#topic, randomBytes(PRIVATE_BYTES_MAX), 0);
    return [isEchoed ? ok(`${what} arrives.`) : problem(`${what} does not arrive.`)];
  }

  async #checkDots(): Promise<readonly Outcome[]> {
    const isEchoed = await (await this.#connect()).echoes(`${this.#topic}.dot`, randomBytes(NONCE_BYTES), 0);
    return [
      isEchoed
        ? ok("Topics may have a dot, as some site ids do.")
        : problem("The broker refuses topics that have a dot."),
    ];
  }

  async #checkRetained(nodes: readonly string[]): Promise<readonly Outcome[]> {
    const payload = randomBytes(DOCUMENT_BYTES_MAX);
    await (await this.#connect()).publish(this.#topic, payload, { qos: 1, retain: true });
    const lacking = new Set<string>();
    for (const url of nodes.length > 0 ? nodes : Array<string>(CONNECTIONS).fill(this.#access.broker))
      if (!lacking.has(url) && !(await (await this.#connect(url)).findsRetained(this.#topic, payload)))
        lacking.add(url);
    await this.#clear();
    const what = `a retained message of ${DOCUMENT_BYTES_MAX / 1_024} KiB`;
    return problemsOr(
      [...lacking].map((url) => problem(`A new connection to ${url} does not get ${what}.`)),
      ok(
        nodes.length > 0
          ? `Each node has ${what}.`
          : `New connections get ${what}. For a cluster, name its nodes with --node.`,
      ),
    );
  }

  async #checkWill(): Promise<readonly Outcome[]> {
    const payload = randomBytes(NONCE_BYTES);
    const will = { topic: this.#topic, payload, qos: 1, retain: true } as const;
    await (await this.#connect(undefined, { will })).close(false);
    const isKept = await (await this.#connect()).findsRetained(this.#topic, payload);
    await this.#clear();
    const what = "the last will of a lost connection";
    return [isKept ? ok(`The broker retains ${what}.`) : problem(`The broker does not retain ${what}.`)];
  }

  async #clear(): Promise<void> {
    await (await this.#connect()).publish(this.#topic, Buffer.alloc(0), { qos: 1, retain: true });
  }

  async #checkTakeover(nodes: readonly string[]): Promise<readonly Outcome[]> {
    const clientId = newClientId();
    const [first, second = first] = nodes;
    const earlier = await this.#connect(first, { clientId });
    await this.#connect(second, { clientId });
    return [
      (await earlier.ends())
        ? ok("A second login with the same client id ends the first.")
        : problem("Two connections with the same client id stay open."),
    ];
  }

  async #checkDocument(): Promise<readonly Outcome[]> {
    const copy = new Published(this.#fleet).document("");
    const { newest } = copy;
    if (newest === null) return [skipped("This directory has no copy of a published document.")];
    const probe = await this.#connect();
    await probe.subscribe(copy.topic);
    const bytes = await probe.next(copy.topic);
    const version = (bytes && copy.open(bytes)?.content.version) ?? 0;
    const wanted = newest.content.version;
    return [
      version >= wanted
        ? ok(`The broker has version ${formatVersion(version)}.`)
        : problem(`The broker has lost version ${formatVersion(wanted)}.`),
    ];
  }

  /** All messages of this check are empty and not retained, so they change nothing even where the broker wrongly passes them on. */
  async #checkSite(name: string | null): Promise<readonly Outcome[]> {
    if (name === null)
      return [skipped("To check a site's rights, name one that is offline: trivet fleet doctor SITE")];
    const path = sitePaths(name).credentials;
    if (!existsSync(path)) return [skipped(`This directory has no ${path}.`)];
    const enrolment = parseEnrolment(readTextFile(path));
    if (enrolment.broker !== this.#fleet.broker && enrolment.broker !== this.#access.broker)
      return [skipped(`Site ${name} uses ${enrolment.broker}. Pass that with --broker.`)];
    const own = fleetTopics(enrolment);
    // No site can have this id.
    const other = fleetTopics({ ...enrolment, site: "_doctor" });
    const clientId = newClientId();
    const office = await this.#connect(undefined, { clientId });
    if (await isOnline(office, own))
      return [
        skipped(
          `Site ${name} is online, and a second login would disconnect it. Name a site that is offline.`,
        ),
      ];

    // The site's proxy is on its own network.
    const access = { ...this.#access, certificate: enrolment.certificate };
    const login = { username: name, ...(enrolment.password !== null && { password: enrolment.password }) };
    const site = await this.#open(access, { ...login, clientId: name });
    const reads = SITE_READS.map((each) => own[each]);
    // A message on a topic of the whole fleet would reach every site, so only the subscription is tried there.
    const isShared = (topic: string): boolean =>
      [own.fleet, own.poll, own.revoked, own.catalog].some((each) => each === topic);
    const problems: string[] = [];
    for (const topic of reads)
      if (!(await (isShared(topic) ? site.subscribe(topic) : site.hears(office, topic))))
        problems.push(`Site ${name} cannot read ${topic}.`);
    for (const topic of SITE_WRITES.map((each) => own[each]))
      if (!(await office.hears(site, topic))) problems.push(`Site ${name} cannot write to ${topic}.`);
    // Some brokers disconnect a client that they deny something, so these come last.
    const [isRead, ...areWritten] = await Promise.all([
      site.hears(office, other.site, SILENCE_MS),
      ...[own.fleet, other.status].map((topic) => office.hears(site, topic, SILENCE_MS)),
    ]);
    if (isRead) problems.push(`Site ${name} can read the documents of other sites.`);
    if (areWritten.includes(true)) problems.push(`Site ${name} can write to topics that are not its own.`);
    // A refusal of this login is what should happen.
    await this.#open(access, { ...login, clientId }).catch(() => null);
    if (await office.ends(SILENCE_MS))
      problems.push(`Site ${name} can disconnect any other client by taking its client id.`);
    return problemsOr(
      problems.map(problem),
      ok(`Site ${name} can use its own topics, and not those of others.`),
    );
  }
}

/** Also asks the site for a report, because the broker may have lost the retained `online`. */
async function isOnline(
  office: Probe,
  { online, status, pollSite }: ReturnType<typeof fleetTopics>,
): Promise<boolean> {
  for (const topic of [online, status]) await office.subscribe(topic);
  await office.publish(pollSite, Buffer.from("0"), { qos: 1 });
  const [state, report] = await Promise.all([
    office.next(online, () => true, SILENCE_MS),
    office.next(status, (_, isRetained) => !isRetained, SILENCE_MS),
  ]);
  return state?.toString() === "online" || report !== null;
}

function newClientId(): string {
  return `doctor${randomBytes(8).toString("hex")}`;
}
