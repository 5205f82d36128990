import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import type { AgentPlace } from "../harness/agent-place.ts";
import { BUNDLE } from "../harness/bundle.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { until } from "../harness/until.ts";
import { HostClient } from "../system/network/host-client.ts";
import { ILLNESSES, type Illness } from "../system/network/illnesses.ts";
import { VirtualNetwork } from "../system/network/virtual-network.ts";
import { compare, median, printHead, takeTurns } from "./compare.ts";
import { VALUE_BYTES } from "./contender.ts";
import { etcdArguments } from "./etcd-contender.ts";
import { CREATE_TABLE, WRITE } from "./trivet-contender.ts";

const ILL_MS = 25_000;
const SALE_EVERY_MS = 300;
const SALE_TIMEOUT_MS = 5_000;
/** A site sells for this long before its leader falls ill. */
const WARM_MS = 4_000;
const START_MS = 30_000;

/** A cluster with one member on each host. */
interface Site {
  /** The number of the leader's host. */
  readonly leader: number;
  readonly leaderPid: number;
  /** Makes one write through the member on this host. Resolves with true if it is acknowledged. */
  sell(host: number): Promise<boolean>;
  end(): Promise<void>;
}

type StartSite = (places: readonly AgentPlace[]) => Promise<Site>;

/**
 * Prints how tills on the two other boxes fare while the leader is ill, for Trivet, for etcd and for the build `beside`. Each round has a
 * new cluster. Needs root.
 */
export async function compareIllnesses(rounds: number, beside: string | undefined): Promise<void> {
  const contenders: { readonly name: string; readonly start: StartSite }[] = [
    { name: "Trivet", start: (places) => startTrivet(places, BUNDLE) },
    { name: "etcd", start: startEtcd },
  ];
  if (beside !== undefined)
    contenders.push({ name: "beside", start: (places) => startTrivet(places, beside) });
  printHead(`a leader that is ill for ${ILL_MS / 1_000} s, median of ${rounds}`, contenders);
  for (const [name, illness] of Object.entries(ILLNESSES)) {
    const measured = await takeTurns(contenders, rounds, ({ start }) => measureIllness(start, illness));
    const row = (figure: (salesMs: readonly number[]) => number | null) =>
      measured.map((all) => median(all.map(figure)));
    console.log(name);
    compare(
      "  sales",
      0,
      row(({ length }) => length),
    );
    compare("  median ms", 0, row(median));
  }
}

/** Resolves with the duration of each sale that was acknowledged during the illness. */
async function measureIllness(start: StartSite, illness: Illness): Promise<readonly number[]> {
  const network = await VirtualNetwork.create(3);
  const places = network.hosts.map((host) => new HostClient(host));
  let site: Site | undefined;
  try {
    site = await start(places);
    const { leader: host, leaderPid: pid, sell } = site;
    const sellUntil = async (signal: AbortSignal): Promise<readonly number[]> => {
      const salesMs: number[] = [];
      const till = async (other: number): Promise<void> => {
        for (; !signal.aborted; await delay(SALE_EVERY_MS)) {
          const startMs = performance.now();
          if ((await sell(other)) && !signal.aborted) salesMs.push(performance.now() - startMs);
        }
      };
      await Promise.all([...places.keys()].filter((other) => other !== host).map(till));
      return salesMs;
    };
    await sellUntil(AbortSignal.timeout(WARM_MS));
    const signal = AbortSignal.timeout(ILL_MS);
    const [salesMs] = await Promise.all([sellUntil(signal), illness({ network, host, pid }, signal)]);
    return salesMs;
  } finally {
    await site?.end();
    await Promise.all(places.map((place) => place.end()));
    await network.remove();
  }
}

async function startTrivet(places: readonly AgentPlace[], bundle: string): Promise<Site> {
  const cluster = await TestCluster.start(places.length, [], { places, bundle });
  const leader = await cluster.untilLed();
  await leader.execute([CREATE_TABLE]);
  return {
    leader: cluster.agents.indexOf(leader),
    leaderPid: leader.pid,
    sell: async (host) =>
      (await post(places[host], `${cluster.agents[host]?.url}/db/execute`, WRITE)) !== null,
    end: () => cluster.end(),
  };
}

async function startEtcd(places: readonly AgentPlace[]): Promise<Site> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-etcd-"));
  const urlOf = (host: number, port = 2379): string => `http://${places[host]?.address}:${port}`;
  const initial = places.map((_, host) => `e${host}=${urlOf(host, 2380)}`).join(",");
  const members = places.map(({ enter: [program = "", ...enter] }, host): ChildProcess => {
    const args = etcdArguments(`e${host}`, directory, {
      client: urlOf(host),
      peer: urlOf(host, 2380),
      initial,
    });
    return spawn(program, [...enter, "etcd", ...args], { stdio: "ignore" });
  });
  const leader = await until("a leader of etcd", START_MS, async () => {
    const statuses = await Promise.all(
      places.map((place, host) => post(place, `${urlOf(host)}/v3/maintenance/status`, "{}")),
    );
    const host = statuses
      .map((text) => JSON.parse(text ?? "null"))
      .findIndex((status) => status && status.leader === status.header.member_id);
    return host < 0 || statuses.includes(null) ? null : host;
  });
  const put = JSON.stringify({ key: btoa("sale"), value: btoa("x".repeat(VALUE_BYTES)) });
  return {
    leader,
    leaderPid: members[leader]?.pid ?? Number.NaN,
    sell: async (host) => (await post(places[host], `${urlOf(host)}/v3/kv/put`, put)) !== null,
    async end() {
      await Promise.all(members.map((member) => member.kill("SIGKILL") && once(member, "close")));
      await rm(directory, { recursive: true, force: true });
    },
  };
}

/** Resolves with the response's body, or with null if the request has failed. */
async function post(place: AgentPlace | undefined, url: string, body: string): Promise<string | null> {
  const answer = await place
    ?.request(url, { method: "POST", body, deadlineMs: SALE_TIMEOUT_MS })
    .catch(() => null);
  return answer?.status === 200 && !answer.body.includes('"error"') ? answer.body : null;
}
