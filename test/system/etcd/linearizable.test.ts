import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { ALL_KEYS, KV_ERRORS, type KvErrorCode } from "../../../agent/core/store/data/kv.ts";
import { COMPACTION_REQUEST, KV_EVENT } from "../../../agent/core/store/data/kv-messages.ts";
import { errorTraits } from "../../../agent/platform/errors.ts";
import { HEADER_ONLY } from "../../../agent/services/etcd/messages.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { createRequest, type EtcdClient, responsesOf, revisionOf } from "../../harness/etcd/etcd-client.ts";
import { startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import {
  describeEvents,
  type KvInput,
  type KvOutput,
  type ModelEvent,
  modelEventOf,
} from "../../harness/store/kv-model.ts";
import { KvRequests } from "../../harness/store/kv-requests.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { HistoryRecorder } from "../../linearizability/history-recorder.ts";
import { checkKeySpace, KV_MESSAGES } from "../../linearizability/key-space.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

const KILLS = 8;
const ANSWERS_PER_STEP = 150;
const THINK_MS = 20;
const RETRY_MS = 200;
/** The agents' wall clock may be slewed against this process's monotonic one. */
const SLEW_MS = 10;

const PATHS: Readonly<Record<string, string>> = {
  range: "KV/Range",
  put: "KV/Put",
  "delete-range": "KV/DeleteRange",
  txn: "KV/Txn",
  compact: "KV/Compact",
  "lease-grant": "Lease/LeaseGrant",
  "lease-keep-alive": "Lease/LeaseKeepAlive",
  "lease-revoke": "Lease/LeaseRevoke",
};

t.test("clients and watchers on all nodes see one history while leaders are killed", async (t) => {
  const { cluster, agents, connect } = await startEtcdCluster(t);
  const random = new SimRandom(1);
  const requests = new KvRequests(random, 3);
  const recorder = new HistoryRecorder<KvInput, KvOutput>(() => performance.now());
  const watchers = agents.map((agent) => ({ agent, events: [] as ModelEvent[] }));
  const seenByAll = (): number => Math.min(...watchers.map(({ events }) => lastRevision(events)));
  let answers = 0;
  let isAsking = true;
  let isWatching = true;
  t.teardown(() => {
    isAsking = false;
    isWatching = false;
  });

  async function ask(agent: AgentProcess): Promise<void> {
    for (let client = connect(t, agent); isAsking; await delay(THINK_MS * random.float())) {
      if (client.session.destroyed || client.session.closed)
        client = await delay(RETRY_MS).then(() => connect(t, agent));
      if (client.session.connecting) continue;
      const input = requests.draw();
      // Do not compact events that a watcher has not seen yet, including the watcher on a dead node.
      if (input.method === "compact" && COMPACTION_REQUEST.decode(input.request).revision > seenByAll())
        continue;
      const operation = recorder.call(agent.name, input);
      const output = await send(client, input);
      if (output === null) continue;
      operation.answered(output);
      requests.answered(input, output);
      answers += 1;
    }
  }

  async function watch(agent: AgentProcess, events: ModelEvent[]): Promise<void> {
    for (; isWatching; await delay(RETRY_MS)) {
      const call = connect(t, agent).open("Watch/Watch");
      call.send(createRequest({ ...ALL_KEYS, prevKv: true, startRevision: lastRevision(events) + 1 }));
      call.stream.on("data", () => {
        for (const response of responsesOf(call))
          events.push(...response.events.map((event) => modelEventOf(KV_EVENT.decode(event))));
        call.messages.length = 0;
      });
      await call.ended;
    }
  }

  async function untilMoreAnswers(): Promise<void> {
    const wanted = answers + ANSWERS_PER_STEP;
    await until("clients are answered", DEADLINE_MS, async () => answers >= wanted || null);
  }

  for (const { agent, events } of watchers) watch(agent, events).catch(t.threw);
  const asking = Promise.all([...agents, ...agents].map(ask));
  for (let kill = 0; kill < KILLS; kill++) {
    await untilMoreAnswers();
    const leader = await cluster.untilLed();
    await leader.kill();
    await untilMoreAnswers();
    leader.start();
    const newest = Math.max(...watchers.map(({ events }) => lastRevision(events)));
    await until("its watcher catches up", DEADLINE_MS, async () => seenByAll() > newest || null);
  }
  isAsking = false;
  await asking;

  const client = connect(t, agents[0]);
  const last = await until("the keys of all leases are gone", DEADLINE_MS, async () => {
    const all = await client.range(ALL_KEYS);
    return all.kvs.every(({ lease }) => lease === 0) ? revisionOf(all) : null;
  });
  await until("the watchers have seen everything", DEADLINE_MS, async () => seenByAll() >= last || null);
  isWatching = false;
  const [events = [], ...others] = watchers.map((watcher) => watcher.events);
  for (const other of others) t.equal(describeEvents(other), describeEvents(events), "the same events");
  const { history } = recorder;
  const { kind, text } = checkKeySpace({
    history,
    events,
    endTime: performance.now(),
    lifeOf: (ttl) => 1_000 * ttl - SLEW_MS,
  });
  t.equal(kind, "linearizable", text);
  t.comment(`${history.length} requests, ${answers} answers, ${last} revisions, ${events.length} events`);
});

function lastRevision(events: readonly ModelEvent[]): number {
  return events.at(-1)?.revision ?? 1;
}

/** Resolves with null if the outcome is unknown. */
async function send(client: EtcdClient, { method, request }: KvInput): Promise<KvOutput | null> {
  try {
    const message = await client.call(PATHS[method] ?? method, request);
    const codec = KV_MESSAGES[method]?.[1];
    const response = codec?.encode({ ...codec.decode(message), header: null }) ?? new Uint8Array(0);
    return { revision: revisionOf(HEADER_ONLY.decode(message)), response };
  } catch (error) {
    const status = (error as Error).message;
    if (status === "cut" || status.startsWith("14 ")) return null;
    const codes = Object.keys(KV_ERRORS) as KvErrorCode[];
    const code = codes.find((known) => `${errorTraits(known).grpc?.[0]} ${KV_ERRORS[known]}` === status);
    if (code === undefined) throw error;
    return code;
  }
}
