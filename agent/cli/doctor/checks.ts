import { lookup } from "node:dns/promises";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { lstat, readdir, realpath } from "node:fs/promises";
import { connect } from "node:net";
import { networkInterfaces, release } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../core/config/config-error.ts";
import { hostOfUrl } from "../../core/config/setting-kind.ts";
import { SETTINGS, type Settings } from "../../core/config/settings.ts";
import { decodeMessage, QUERY } from "../../core/discovery/announcement.ts";
import { KnownBrokers } from "../../core/discovery/known-brokers.ts";
import { LinkSockets } from "../../core/discovery/link-sockets.ts";
import { servedNetworks } from "../../core/discovery/served-networks.ts";
import { IDENTITY_FILE, parseIdentity } from "../../core/membership/data/identity.ts";
import { readMedium } from "../../core/placement/measure/machine-watch.ts";
import { KEYS_FILE, readStoredKeys } from "../../core/security/keys/cluster-keys.ts";
import type { ProblemId } from "../../core/status/problem-kinds.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import { systemClock } from "../../platform/clock.ts";
import { namesWithBackup, readWithBackup } from "../../platform/files/atomic-file.ts";
import { isOpenToOthers, systemErrorCode, unlessMissing } from "../../platform/files/directory.ts";
import { diskSpaceAt } from "../../platform/files/disk-space.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";
import { isClockSynchronized } from "../../platform/process/clock-sync.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { requireMemoryCgroup } from "../../privileged/kubernetes-host/host.ts";
import { HOST_SOCKET } from "../../services/kubernetes/installation.ts";
import { readAuthorities } from "../agent-settings.ts";
import type { Box } from "./box.ts";
import {
  diagnoseCluster,
  diagnoseDisk,
  diagnoseDownLink,
  diagnoseKernel,
  diagnoseMulticast,
  diagnoseProbes,
  diagnoseSyncLatency,
  isProblem,
  kernelProblem,
  type Outcome,
  ok,
  type Probes,
  problemsOr,
  skipped,
} from "./diagnose.ts";

export type CheckResult = { readonly check: string } & Outcome;

const FILES = systemFilesAt("");
const SILENT: Logger = { log: () => undefined };

/** Runs all checks, and changes nothing on the box. Every check has at least one result. Never rejects. */
export async function runChecks(box: Box): Promise<readonly CheckResult[]> {
  const results: CheckResult[] = [];
  /** `id` is the kind of problem that it is if `find` throws. */
  const run = async (
    check: string,
    id: ProblemId,
    find: () => readonly Outcome[] | Promise<readonly Outcome[]>,
  ): Promise<void> => {
    const outcomes = await Promise.resolve()
      .then(find)
      .catch((error: unknown) => outcomesOfError(error, id, check));
    results.push(...outcomes.map((outcome) => ({ check, ...outcome })));
  };
  const upHosts: string[] = [];
  await run("agent", "the-agent-does-not-respond", () => checkAgent(box));
  await run("cluster", "the-cluster-is-not-ready", () =>
    box.status instanceof Error
      ? [skipped("The agent did not return its status.")]
      : diagnoseCluster(box.status),
  );
  await run("settings", "the-settings-are-invalid", () => checkSettings(box));
  await run("keys", BAD_KEY, () => checkKeys(box));
  await run("clock", "a-clock-is-wrong", checkClock);
  await run("disk", "a-disk-is-failing", () => checkDisk(box));
  await run("disk", "a-disk-is-slow", () => [
    diagnoseSyncLatency(box.score instanceof Error ? null : box.score),
  ]);
  await run("kernel", "the-kernel-cannot-run-kubernetes", () => forKubernetes(box, checkKernel));
  await run("cgroups", "the-kernel-cannot-run-kubernetes", () => forKubernetes(box, checkCgroups));
  await run("network", "a-broker-is-unreachable-or-slow", () =>
    checkNetwork(box, (host) => upHosts.push(host)),
  );
  await run("multicast", "multicast-is-blocked", () => checkMulticast(settingsOf(box), upHosts));
  return results;
}

/**
 * Turns a check's error into outcomes. Trivet's own errors describe a problem, so they are reported as problems. Any other
 * error means that the check could not run, so it is reported as skipped.
 */
function outcomesOfError(error: unknown, id: ProblemId, subject: string): readonly Outcome[] {
  if (isTrivetError(error) || error instanceof ConfigError)
    return error.message.split("\n").map((text) => createProblem(id, subject, text));
  const hint = systemErrorCode(error) === "EACCES" ? ". Run this as root." : "";
  return [skipped(`${messageOf(error)}${hint}`)];
}

function settingsOf({ config }: Box): Settings {
  if (config instanceof Error) throw new Error("The settings could not be loaded.");
  return config.settings;
}

function checkAgent({ status, apiUrl }: Box): readonly Outcome[] {
  if (!(status instanceof Error)) return [ok(`${status.node.name} runs version ${status.version}.`)];
  if (isTrivetError(status, "other-agent"))
    return [
      createProblem(
        "the-agent-does-not-respond",
        "agent",
        status.message,
        "Specify the right agent's address with --http.",
      ),
    ];
  if (!isTrivetError(status, "unreachable")) return [skipped(status.message)];
  return [
    createProblem(
      "the-agent-does-not-respond",
      "agent",
      `No agent responds at ${apiUrl}. It is stopped or frozen.`,
    ),
  ];
}

async function checkSettings({ config, dataPath }: Box): Promise<readonly Outcome[]> {
  // Stop if the user cannot read the data directory. The settings cannot be validated without the keys that are stored there.
  await unlessMissing(readdir(dataPath));
  if (config instanceof Error) throw config;
  if (config.settings.peerCa !== null) readAuthorities(config.settings.peerCa);
  return [ok("The settings are valid.")];
}

const BAD_KEY = "a-key-file-is-corrupt-or-exposed";

async function checkKeys({ config, dataPath }: Box): Promise<readonly Outcome[]> {
  const problems: Problem[] = [];
  if (!(config instanceof Error)) {
    problems.push(...config.faults.map(({ message }) => createProblem(BAD_KEY, "keys", message)));
    if (config.clusterKey?.isOpenToOthers) problems.push(exposed(`${config.settings.key}`));
  }
  const names = (await unlessMissing(readdir(dataPath))) ?? [];
  const files = [IDENTITY_FILE, KEYS_FILE].flatMap(namesWithBackup).filter((name) => names.includes(name));
  if (files.length === 0) return problemsOr(problems, skipped(`${dataPath} has no keys yet.`));
  for (const path of files.map((name) => join(dataPath, name)))
    if (isOpenToOthers((await lstat(path)).mode)) problems.push(exposed(path));
  const directory = await NodeDirectory.open(dataPath);
  const failures = await Promise.all(
    [
      readWithBackup(directory, IDENTITY_FILE, (pem) => parseIdentity(pem, dataPath)),
      readStoredKeys(directory),
    ].map((reading) =>
      reading.then(
        () => [],
        (error: unknown) => outcomesOfError(error, BAD_KEY, "keys"),
      ),
    ),
  );
  const outcomes = [...problems, ...failures.flat()];
  return outcomes.length > 0 ? outcomes : [ok(`The keys in ${dataPath} are intact and private.`)];
}

function exposed(path: string): Problem {
  return createProblem(
    BAD_KEY,
    path,
    `${path} is accessible to every user of this box.`,
    "Run `chmod 600` on it.",
  );
}

async function checkClock(): Promise<readonly Outcome[]> {
  if (process.platform !== "linux") return [skipped("Clock synchronization can only be checked on Linux.")];
  if (await isClockSynchronized()) return [ok("The clock is synchronized.")];
  if (!existsSync("/run/systemd/system"))
    return [skipped("Cannot tell whether the clock is synchronized: systemd is not running.")];
  return [
    createProblem(
      "a-clock-is-wrong",
      "clock",
      "The clock is not synchronized.",
      "Run `timedatectl set-ntp true`, and allow UDP port 123.",
    ),
  ];
}

async function checkDisk({ config, dataPath }: Box): Promise<readonly Outcome[]> {
  const path = await unlessMissing(realpath(dataPath));
  if (path === null) return [skipped(`${dataPath} does not exist. Specify the data directory with --data.`)];
  const disk = { freeBytes: await diskSpaceAt(path).freeBytes(), ...(await readMedium(FILES, path)) };
  const defaults = { diskWatermarkBytes: SETTINGS.diskWatermarkBytes.defaultOf() };
  return diagnoseDisk(dataPath, disk, config instanceof Error ? defaults : config.settings);
}

async function forKubernetes(
  box: Box,
  check: () => Promise<readonly Outcome[]>,
): Promise<readonly Outcome[]> {
  const { kubernetes } = settingsOf(box);
  const isWanted = kubernetes === "on" || (kubernetes === "auto" && existsSync(HOST_SOCKET));
  return isWanted ? check() : [skipped("This box does not run Kubernetes. To check anyway: --kubernetes on")];
}

async function checkKernel(): Promise<readonly Outcome[]> {
  if (process.platform !== "linux")
    return [kernelProblem("Kubernetes needs Linux.", "Set `kubernetes: off`.")];
  const read = (name: string) => FILES.read(`lib/modules/${release()}/modules.${name}`);
  const index = [await read("dep"), await read("builtin")].join("") || null;
  return diagnoseKernel({ release: release(), loaded: await FILES.list("sys/module"), index });
}

async function checkCgroups(): Promise<readonly Outcome[]> {
  await requireMemoryCgroup();
  return [ok("The memory cgroup is enabled.")];
}

/** Probes the brokers that the agent uses or would use. Calls `onAgent` with the host of each other agent that responds. */
async function checkNetwork(box: Box, onAgent: (host: string) => void): Promise<readonly Outcome[]> {
  const { status, dataPath } = box;
  const { peers, heartbeatMs } = settingsOf(box);
  const nodeIds = new Map<string, string | null>(peers.map(({ url }) => [url, null]));
  const links = status instanceof Error ? [] : status.links.filter(({ url }) => url !== status.node.broker);
  for (const { url, nodeId } of links) nodeIds.set(url, nodeId);
  if (status instanceof Error && existsSync(dataPath)) {
    const directory = await NodeDirectory.open(dataPath);
    const known = await KnownBrokers.open({ directory, clock: systemClock, logger: SILENT });
    for (const [nodeId, url] of known.all) nodeIds.set(url, nodeId);
  }
  if (nodeIds.size === 0) return [skipped("No other box is known. To probe one: --peer mqtts://HOST:8883")];
  // The agent keeps a link to every box that it has met. If one of its own is missing, the check of the cluster says so.
  const isStranger = (url: string): boolean => {
    const nodeId = nodeIds.get(url);
    return (
      !!nodeId && !(status instanceof Error) && !status.members.some((member) => member.nodeId === nodeId)
    );
  };
  return (await Promise.all([...nodeIds.keys()].map(probeBroker))).flatMap((probes) => {
    const { url, roundTripsMs } = probes;
    const outcomes = diagnoseProbes(probes, heartbeatMs);
    if (roundTripsMs.length === 0)
      return isStranger(url) ? [skipped(`${url} does not respond, but holds none of the data.`)] : outcomes;
    if (nodeIds.get(url)) onAgent(hostOfUrl(url));
    const down = links.find((link) => link.url === url && !link.up);
    if (down === undefined) return outcomes;
    return [...outcomes.filter(isProblem), diagnoseDownLink(down)];
  });
}

/**
 * Each probe opens a TCP connection to a broker's port, and counts as lost after this timeout. TCP normally hides packet loss, but the
 * handshake reveals it, because Linux resends a lost SYN or SYN-ACK only after one second (RFC 6298 2.1). Probing in this way needs neither
 * root nor a key.
 */
const PROBE_TIMEOUT_MS = 900;
const PROBES = 40;
/** Probes are spaced out because a broker limits the connection rate per address, and this box's agent counts against the same limit. */
const PROBE_INTERVAL_MS = 50;

/** Measures latency and packet loss to `url`, which is `mqtt://HOST:PORT` or `mqtts://HOST:PORT`. Takes two to three seconds. */
async function probeBroker(url: string): Promise<Probes> {
  const roundTripsMs: number[] = [];
  let error: string | null = null;
  const onError = (cause: unknown): void => {
    if (systemErrorCode(cause) !== "ABORT_ERR") error = systemErrorCode(cause) ?? String(cause);
  };
  const probe = async (host: string, nth: number): Promise<void> => {
    await delay(nth * PROBE_INTERVAL_MS);
    const sinceMs = performance.now();
    const socket = connect({ host, port: Number(new URL(url).port) });
    await once(socket, "connect", { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) })
      .then(() => roundTripsMs.push(performance.now() - sinceMs), onError)
      .finally(() => socket.destroy());
  };
  await lookup(hostOfUrl(url)).then(
    ({ address }) => Promise.all(Array.from({ length: PROBES }, (_, nth) => probe(address, nth))),
    onError,
  );
  return { url, sent: PROBES, roundTripsMs, error };
}

/** The query is repeated, because an agent responds at most once a second and a response may be lost. */
const MDNS_QUERIES = 4;
const MDNS_INTERVAL_MS = 1_000;

/** Checks that the live agents on `hosts` can be found over mDNS. Sends the same query as an agent does, but announces nothing. */
async function checkMulticast(
  { discovery, mqtt, cluster }: Settings,
  hosts: readonly string[],
): Promise<readonly Outcome[]> {
  if (discovery === "off" || mqtt === null) return [skipped("Discovery is disabled on this box.")];
  const links = servedNetworks(mqtt.host, networkInterfaces());
  // Count only other boxes on the same networks. A response from this box itself would not show that multicast works.
  const isNeighbour = (host: string): boolean =>
    links.some(({ has }) => has(host)) && links.every(({ broker }) => broker !== host);
  const expected = [...new Set(hosts)].filter(isNeighbour);
  const heard = new Set<string>();
  const sockets = new LinkSockets(SILENT, (bytes) => {
    const message = decodeMessage(bytes);
    if (message?.kind === "answer" && message.cluster === cluster && isNeighbour(message.address))
      heard.add(message.address);
  });
  if (!(await sockets.use(links))) return [skipped(`Cannot open a multicast socket for ${mqtt.host}.`)];
  for (let nth = 0; nth < MDNS_QUERIES; nth += 1) {
    await sockets.send(() => QUERY);
    await delay(MDNS_INTERVAL_MS);
    if (heard.size > 0 && expected.every((host) => heard.has(host))) break;
  }
  sockets.close();
  return diagnoseMulticast(expected, heard);
}
