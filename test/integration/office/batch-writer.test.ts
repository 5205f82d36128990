import { generateKeyPairSync, randomBytes } from "node:crypto";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { sealBatch } from "../../../agent/protocol/link/private-message.ts";
import { BatchRequests } from "../../../agent/server/collector/batch-requests.ts";
import { BatchWriter } from "../../../agent/server/collector/batch-writer.ts";
import { DatabaseHealth } from "../../../agent/server/collector/database-health.ts";
import { ServedSites } from "../../../agent/server/collector/served-sites.ts";
import { databaseSink } from "../../../agent/server/collector/sink.ts";
import { SiteShare } from "../../../agent/server/collector/site-share.ts";
import { Warnings } from "../../../agent/server/collector/warnings.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { openSqliteFile } from "../../../agent/server/database/sqlite-file.ts";
import { FleetBroker } from "../../../agent/server/fleet/fleet-broker.ts";
import type { Fleet } from "../../../agent/server/fleet/fleet-file.ts";
import { publicPem } from "../../../agent/server/fleet/with-broker.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { createScratchDirectory } from "./scratch-directory.ts";

const USUAL = { timeline: "a", ancestors: [], previous: null, isPartial: false, backlog: 0, keepPurged: [] };
/** Twice what the collector's queue holds. */
const RESENT_BYTES = 128 * 1024 * 1024;

t.test("a batch that is resent while it waits leaves the queue's room to the other sites", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const { privateKey: key } = generateKeyPairSync("ed25519");
  const { privateKey: identity } = generateKeyPairSync("ed25519");
  const fleet: Fleet = {
    fleet: "shop",
    broker: mosquitto.url,
    authorities: null,
    hasServer: false,
    grantKey: "",
    firstArtifactKey: "",
    grants: [],
    registry: null,
    updates: null,
    sites: { "0001": { key: publicPem(identity) }, "0002": { key: publicPem(identity) } },
    operators: [publicPem(key)],
  };
  const access = { broker: mosquitto.url, authorities: null, certificate: null, proxy: null };
  const broker = await FleetBroker.open(fleet, access, null);
  t.teardown(() => broker.close());
  const directory = createScratchDirectory("trivet-batches-");
  t.teardown(() => rm(directory, { recursive: true }));
  // No time passes, so a stall neither ends a slice nor uses up a site's share.
  const clock = { ...systemClock, nowMs: () => 0 };
  const store = new OfficeStore(await openSqliteFile(join(directory, "office.db")), "shop", clock);
  const context = { ...testContext(scopeFor(t)), clock, broker, sink: databaseSink(store) };
  const warnings = new Warnings(context);
  const shareOf = () => new SiteShare(clock, { sites: 2, bytesPerDay: 1e9 });
  const sites = new ServedSites({ broker, sites: broker.sites, shareOf }, warnings);
  const parts = { ...context, sites, warnings, requests: new BatchRequests(broker, sites) };
  const writer = new BatchWriter({ ...parts, key, health: new DatabaseHealth(parts) });

  /** Seals a batch of about this size. It is random, so that compression cannot shrink it. */
  const prepare = async (name: string, bytes: number) => {
    const messages = [{ id: 1, at: 1, topic: "sales", text: randomBytes(bytes).toString("base64") }];
    const channel = { fleet: "shop", site: name, own: identity, other: publicKeyOf(key) };
    const packet = await sealBatch(channel, { ...USUAL, last: 1, messages });
    const site = sites.byName.get(name);
    if (packet === null || site === undefined) throw new Error(`${name} cannot send its batch`);
    return { site, packet };
  };
  const resent = await prepare("0001", 30_000);
  // It is larger, so it would not fit into a gap that the resent packets leave.
  const other = await prepare("0002", 40_000);
  // Nothing is stored during this loop, as if the database were slow.
  for (let bytes = 0; bytes < RESENT_BYTES; bytes += resent.packet.length)
    writer.enqueue(resent.site, resent.packet);
  writer.enqueue(other.site, other.packet);

  // One transaction takes all that is queued.
  await until("a batch is confirmed", DEADLINE_MS, async () => writer.counts.messages || null);
  const stored = await store.read(({ query }) => query("SELECT site FROM trivet_message ORDER BY site"));
  t.strictSame(stored.flat(), ["0001", "0002"]);
});
