import { generateKeyPairSync } from "node:crypto";
import { connectAsync, type MqttClient } from "mqtt";
import t, { type Test } from "tap";
import type { ObjectChange, ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { type FleetDocument, signDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { signJson } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { FleetSite, type FleetSiteOptions } from "../../../agent/services/fleet/fleet-site.ts";
import { withoutRemoteAccess } from "../../harness/fleet/no-remote-access.ts";
import { NO_UPDATES } from "../../harness/fleet/sample-release.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { AUTHORITY, issue, SERVER } from "./certificates.ts";

const PLACE = { fleet: "shop", site: "0421" };
const TOPICS = fleetTopics(PLACE);
const operator = generateKeyPairSync("ed25519");
const identity = generateKeyPairSync("ed25519").privateKey;

/** The objects of a single-node cluster. */
class Objects implements Pick<ObjectsService, "list" | "changes" | "write"> {
  readonly #changes: ObjectChange[] = [];
  readonly #waiting: (() => void)[] = [];

  bodyOf(wanted: string): string | undefined {
    const events = this.#changes.flatMap((change) => change.events);
    const last = events.findLast(({ object }) => object.name === wanted);
    return last?.type === "put" ? Buffer.from(last.object.body).toString() : undefined;
  }

  async list(): ReturnType<ObjectsService["list"]> {
    return { revision: 0, objects: [], isComplete: true };
  }

  async changes({ after, filter, signal }: Parameters<ObjectsService["changes"]>[0]) {
    if (this.#changes.length <= after)
      await new Promise<void>((resolve) => {
        this.#waiting.push(resolve);
        signal.addEventListener("abort", () => resolve(), { once: true });
      });
    const events = this.#changes.slice(after).flatMap((change) => change.events);
    const wanted = events.filter(({ object }) => object.kind === filter.kind);
    const revision = this.#changes.length;
    return { changes: wanted.length === 0 ? [] : [{ revision, events: wanted }], revision };
  }

  async write(writes: Parameters<ObjectsService["write"]>[0]): ReturnType<ObjectsService["write"]> {
    const revision = this.#changes.length + 1;
    const events = writes.flatMap((write) => {
      if (write.kind !== "put") return [];
      const before = this.#changes.findLast((change) =>
        change.events.some(({ object }) => object.name === write.key.name),
      );
      if (write.revision !== null && write.revision !== (before?.revision ?? 0))
        throw new TrivetError("conflict", "It has changed.");
      const object = { ...write.key, body: write.body, uid: "", revision, createdRevision: revision };
      return [{ revision, type: "put", object } as const];
    });
    this.#changes.push({ revision, events });
    for (const wake of this.#waiting.splice(0)) wake();
    return { revision, uids: [] };
  }
}

/** A site of one box, and its operator. */
async function start(t: Test, apply: () => Promise<readonly string[]>) {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const client = await connectAsync(mosquitto.url);
  t.teardown(() => client.endAsync());
  const objects = new Objects();
  const site = new FleetSite({
    scope: scopeFor(t, clock),
    updates: NO_UPDATES,
    defineTokens: () => undefined,
    ...withoutRemoteAccess(),
    // These tests send no data.
    ...({ stream: { reader: async () => null }, backupMs: () => 0 } as unknown as Pick<
      FleetSiteOptions,
      "stream" | "backupMs"
    >),
    objects,
    clusterId: () => "c",
    nodeName: "n1",
    apply,
    appDirectory: null,
    siteFile: null,
    clock,
    random: { float: () => 0, bytes: (length) => new Uint8Array(length) },
    logger: { log: () => undefined },
  });
  const enrolment = {
    ...PLACE,
    broker: mosquitto.url,
    operators: [operator.publicKey.export({ type: "spki", format: "pem" })],
    identity: identity.export({ type: "pkcs8", format: "pem" }),
  };
  await site.enroller.join(JSON.stringify(enrolment));
  const reconcile = (leader: string | null): void =>
    site.reconcile({
      nodeId: "n1",
      leader,
      voters: 1,
      tolerates: 0,
      agent: "",
      problems: [],
      boxes: [],
      statuses: new Map([["n1", site.reporter.nodeStatus]]),
    });
  await until("it belongs to the fleet", DEADLINE_MS, async () => {
    reconcile("n1");
    return site.reporter.nodeStatus?.isLinked === true ? true : null;
  });
  return { client, objects, site, reconcile };
}

function publish(client: MqttClient, document: Partial<FleetDocument>): Promise<unknown> {
  const bytes = signDocument({ fleet: "shop", version: 1, ...document }, [operator.privateKey]);
  return client.publishAsync(TOPICS.fleet, bytes, { retain: true, qos: 1 });
}

t.test("a site in its fleet", async (t) => {
  await t.test("an older document never replaces a newer one, however slow the box is", async (t) => {
    let finish: (waiting: readonly string[]) => void = () => undefined;
    const isSlow = new Promise<readonly string[]>((resolve) => {
      finish = resolve;
    });
    const { client, objects, site, reconcile } = await start(t, () => isSlow);
    const versionOf = (): number => JSON.parse(objects.bodyOf("fleet") ?? "{}").version;
    for (const version of [1, 3]) {
      await publish(client, { version });
      await until(`version ${version} is stored`, DEADLINE_MS, async () =>
        versionOf() === version ? true : null,
      );
    }
    await publish(client, { version: 2 });
    await until("version 2 is being processed", DEADLINE_MS, async () =>
      versionOf() === 2 ||
      site.reporter.nodeStatus?.problems.some(({ text }) =>
        /2 is not newer than the site's version 3/.test(text),
      )
        ? true
        : null,
    );
    t.equal(versionOf(), 3);
    reconcile("n1");
    t.equal(site.report?.state, "applying", "a refusal does not hide that");
    finish(["backup-dir"]);
    await until("it reports what is pending", DEADLINE_MS, async () =>
      site.reporter.nodeStatus?.problems.some(
        ({ id, subject }) => id === "a-change-is-incomplete" && subject === "settings/backup-dir",
      )
        ? true
        : null,
    );
  });

  await t.test("an oversized message counts only against its own topic", async (t) => {
    const { client, site } = await start(t, async () => []);
    const refused = () =>
      site.reporter.nodeStatus?.problems.flatMap(({ id, subject }) =>
        id === "a-document-is-refused" ? subject : [],
      );
    const untilRefused = (name: string) =>
      until(`${name} is refused`, DEADLINE_MS, async () => refused()?.includes(name) || null);
    await publish(client, { version: 1 });
    await until("it has subscribed", DEADLINE_MS, async () => site.report?.seen.fleet === 1 || null);
    const large = Buffer.alloc(70_000);
    // Any person with a grant may publish on the first of these.
    for (const topic of [TOPICS.tunnelIn, TOPICS.receipt, TOPICS.resent, TOPICS.pollSite])
      await client.publishAsync(topic, large, { qos: 1 });
    await client.publishAsync(TOPICS.fleet, "unsigned", { qos: 1 });
    await untilRefused("fleet");
    t.strictSame(refused(), ["fleet"]);

    await client.publishAsync(TOPICS.site, large, { qos: 1 });
    await untilRefused("site");
    t.match(
      site.reporter.nodeStatus?.problems.at(-1)?.text,
      /^site refused: .* exceeds the limit of 65536 bytes/,
    );
    await client.publishAsync(TOPICS.site, "", { qos: 1 });
    await until(
      "deleting it ends the refusal",
      DEADLINE_MS,
      async () => !refused()?.includes("site") || null,
    );
  });

  await t.test("an unreadable stored document is reported and replaced", async (t) => {
    const { client, objects, site, reconcile } = await start(t, async () => []);
    const untilState = (state: string): Promise<true> =>
      until(`the site is ${state}`, DEADLINE_MS, async () => {
        reconcile("n1");
        return site.report?.state === state || null;
      });
    const damage = (name: string): Promise<unknown> => {
      const key = { kind: "fleet", namespace: "", name };
      return objects.write([{ kind: "put", key, body: Buffer.from("{x"), revision: null }]);
    };
    await damage("outdated-health");
    await damage("fleet");
    await untilState("failed");
    await publish(client, { version: 1 });
    await untilState("applied");

    const unknown = { fleet: "shop", version: 2, settings: { "of-a-later-release": 1 } };
    await client.publishAsync(TOPICS.fleet, signJson("document", unknown, [operator.privateKey]));
    await until("version 2 is applied", DEADLINE_MS, async () => {
      reconcile("n1");
      return (site.report?.seen.fleet === 2 && site.report.state !== "applying") || null;
    });
    t.equal(site.report?.state, "incomplete");
    await publish(client, { version: 3 });
    await untilState("applied");

    const enrolment = objects.bodyOf("enrolment") ?? "";
    await damage("enrolment");
    await untilState("failed");
    await site.enroller.join(enrolment);
    await untilState("applied");

    const certificate = { chain: "none", key: "none" };
    for (const wrong of [{ certificate }, { authorities: "ca.pem" }])
      await t.rejects(site.enroller.join(JSON.stringify({ ...JSON.parse(enrolment), ...wrong })), {
        code: "enrolment-unusable",
      });
  });

  await t.test("a box keeps the uplink during an election, and reports nothing meanwhile", async (t) => {
    const { client, site, reconcile } = await start(t, async () => []);
    const messages: string[] = [];
    client.on("message", (topic, payload) =>
      messages.push(topic === TOPICS.status ? "report" : `${payload}`),
    );
    const untilReceived = (message: string): Promise<true> =>
      until(`"${message}" has arrived`, DEADLINE_MS, async () => messages.includes(message) || null);
    await client.subscribeAsync([TOPICS.status, TOPICS.online]);
    await Promise.all([untilReceived("online"), untilReceived("report")]);
    reconcile(null);
    // An earlier report may still be on its way. The site corrects a false "offline" on the same connection, and so after that report.
    messages.length = 0;
    await client.publishAsync(TOPICS.online, "offline", { qos: 1 });
    await untilReceived("online");
    messages.length = 0;
    await client.publishAsync(TOPICS.pollSite, "0", { qos: 1 });
    await publish(client, { version: 1 });
    await until(
      "the later document has arrived",
      DEADLINE_MS,
      async () => site.report?.seen.fleet === 1 || null,
    );
    t.strictSame(messages, [], "another side of the site may have a quorum");
    reconcile("n1");
    await client.publishAsync(TOPICS.pollSite, "0", { qos: 1 });
    await untilReceived("report");
  });

  await t.test("the broker switches to a certificate from another authority, at the same URL", async (t) => {
    const { objects, site, reconcile } = await start(t, async () => []);
    const directory = t.testdir({});
    const old = await issue(directory, "old", { extensions: [AUTHORITY] });
    const next = await issue(directory, "next", { extensions: [AUTHORITY] });
    const [port = 0] = await freePorts(1);
    const serve = async (by: typeof old) => {
      const { certificate, key } = await issue(directory, "broker", { by, extensions: [SERVER] });
      const files = { "tls.crt": certificate, "tls.key": key };
      const mosquitto = await Mosquitto.start({
        port,
        config: "fleet",
        files,
        users: { "0421": "pw", operator: "boss" },
      });
      t.teardown(() => mosquitto.end());
      const login = { username: "operator", password: "boss", reconnectPeriod: 0 };
      const client = await connectAsync(mosquitto.url, { ...login, ca: by.certificate });
      t.teardown(() => client.endAsync(true));
      return { mosquitto, client };
    };
    const untilSite = (what: string, isMet: () => boolean | undefined): Promise<true> =>
      until(what, DEADLINE_MS, async () => {
        reconcile("n1");
        return isMet() || null;
      });
    const enrolment = () => JSON.parse(objects.bodyOf("enrolment") ?? "{}");
    const { mosquitto, client } = await serve(old);
    const { url } = mosquitto;
    await site.enroller.join(
      JSON.stringify({ ...enrolment(), broker: url, password: "pw", authorities: old.certificate }),
    );

    await publish(client, { version: 1, broker: { url, authorities: next.certificate } });
    await untilSite("it reports that these would lock it out", () =>
      site.reporter.nodeStatus?.problems.some(
        ({ subject, text }) => /broker/.test(subject) && /certificate/.test(text),
      ),
    );
    t.equal(enrolment().authorities, old.certificate);

    const both = old.certificate + next.certificate;
    await publish(client, { version: 2, broker: { url, authorities: both } });
    await untilSite("it trusts both", () => enrolment().authorities === both);
    await mosquitto.end();
    await publish((await serve(next)).client, { version: 3 });
    await untilSite("it is served under the new certificate", () => site.report?.seen.fleet === 3);
  });

  await t.test(
    "a broker that was configured by mistake does not stop the site from reaching the right one",
    async (t) => {
      const { client, objects, site, reconcile } = await start(t, async () => []);
      const [port = 0, nowhere = 0] = await freePorts(2);
      const other = await Mosquitto.start({ port, users: null });
      t.teardown(() => other.end());
      const there = await connectAsync(other.url);
      t.teardown(() => there.endAsync());
      await publish(client, { version: 1, broker: { url: `mqtt://127.0.0.1:${nowhere}` } });
      await until("the wrong one is tried", DEADLINE_MS, async () => {
        reconcile("n1");
        return site.report?.problems.some(({ id }) => id === "head-office-is-unreachable") || null;
      });
      t.equal(site.report?.state, "incomplete", "the old broker is still needed");
      const right = { version: 2, broker: { url: other.url } };
      await publish(there, right);
      await publish(client, right);
      await until("it has gone to the right one", DEADLINE_MS, async () => {
        reconcile("n1");
        return JSON.parse(objects.bodyOf("enrolment") ?? "{}").broker === other.url || null;
      });
      await until("the move is complete", DEADLINE_MS, async () => {
        reconcile("n1");
        return site.report?.state === "applied" || null;
      });
    },
  );
});
