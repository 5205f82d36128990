import { t } from "tap";
import { ALL_KEYS } from "../../../agent/core/store/data/kv.ts";
import {
  bytesOf,
  EMPTY_KV,
  type KvInput,
  type KvOutput,
  type ModelEvent,
  stepKv,
} from "../../harness/store/kv-model.ts";
import { KvRequests } from "../../harness/store/kv-requests.ts";
import type { Operation } from "../../linearizability/history.ts";
import { checkKeySpace, type KeySpaceRecord, KV_MESSAGES } from "../../linearizability/key-space.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

function inputOf(method: KvInput["method"], fields: object = {}): KvInput {
  return { method, request: KV_MESSAGES[method]?.[0].encode(fields) ?? new Uint8Array(0) };
}

const pair = (key: string, value: string) => ({ key: bytesOf(key), value: bytesOf(value) });
const put = (key: string, value: string, lease = 0) => inputOf("put", { ...pair(key, value), lease });
const list = (revision = 0) => inputOf("range", { ...ALL_KEYS, revision });
/** Sets both `a` and `b`, if there is no `a` yet. */
const create = (value: string) =>
  inputOf("txn", {
    compare: [{ key: bytesOf("a"), target: 2 }],
    success: [{ put: pair("a", value) }, { put: pair("b", value) }],
  });
const GRANT = inputOf("lease-grant", { id: 7, ttl: 1 });
const KEEP_ALIVE = inputOf("lease-keep-alive", { id: 7 });
const REVOKE = inputOf("lease-revoke", { id: 7 });
const EXPIRE = inputOf("lease-expire");

/** A server that records its history. Tests make it misbehave. */
class Server implements KeySpaceRecord {
  readonly history: Operation<KvInput, KvOutput>[] = [];
  readonly lifeOf = (ttl: number): number => 1_000 * ttl;
  readonly endTime = 1e9;
  events: ModelEvent[] = [];
  state = EMPTY_KV;
  nowMs = 0;

  /** Applies a request without recording it in the history. */
  run(input: KvInput, timeMs = this.nowMs): KvOutput {
    const { state, output, events } = stepKv(this.state, input, timeMs);
    this.state = state;
    this.events.push(...events);
    return output;
  }

  /** `output` is null if the response is lost. The request and the response each take `wayMs`. */
  answer(input: KvInput, output: KvOutput | null, wayMs = 1): void {
    const answer = output === null ? null : { time: this.nowMs + wayMs, output };
    this.history.push({ client: "c", input, called: this.nowMs - wayMs, answer });
    this.nowMs += 10;
  }

  serve(...inputs: readonly KvInput[]): void {
    for (const input of inputs) this.answer(input, this.run(input));
  }
}

/** Each produces a faulty history or, if `isWrong` is false, a nearly identical correct one. */
const FAULTS: Readonly<Record<string, (server: Server, isWrong: boolean) => void>> = {
  "a stale range"(server, isWrong) {
    const old = server.run(list());
    server.serve(put("a", "1"));
    server.answer(list(), old, isWrong ? 1 : 20);
  },
  "a range that sees half a transaction"(server, isWrong) {
    server.serve(create("1"));
    const { state } = stepKv(EMPTY_KV, isWrong ? put("a", "1") : create("1"));
    server.answer(list(), stepKv(state, list()).output, 20);
  },
  "the current state in place of an old revision"(server, isWrong) {
    server.serve(put("a", "1"), put("a", "2"));
    server.answer(list(2), server.run(list(isWrong ? 3 : 2)));
  },
  "two transactions that both create a key"(server, isWrong) {
    server.serve(create("1"));
    if (isWrong) server.state = { ...server.state, rows: [] };
    server.answer(create("2"), server.run(create("2")), 20);
  },
  "a write without an answer that takes effect twice"(server, isWrong) {
    server.answer(put("a", "1"), null);
    server.serve(list());
    server.run(put("a", "1"));
    if (isWrong) server.run(put("a", "1"));
  },
  "a skipped revision"(server, isWrong) {
    if (isWrong) server.state = { ...server.state, revision: 2 };
    server.serve(put("a", "1"));
  },
  "a compaction that no client requested"(server, isWrong) {
    server.serve(put("a", "1"), put("a", "2"));
    server.answer(inputOf("compact", { revision: isWrong ? 2 : 3 }), null);
    server.answer(list(2), "kv-compacted");
  },
  "a lease that ends before its TTL"(server, isWrong) {
    server.serve(GRANT, put("a", "1", 7));
    server.nowMs = isWrong ? 990 : 1_000;
    server.run(EXPIRE, Infinity);
    server.serve(list());
  },
  "a keep-alive that is forgotten"(server, isWrong) {
    server.serve(GRANT);
    server.nowMs = 900;
    server.serve(KEEP_ALIVE);
    server.nowMs = isWrong ? 1_890 : 1_900;
    server.answer(put("a", "1", 7), "kv-lease-not-found");
  },
  "a lease that ends and leaves its key"(server, isWrong) {
    server.serve(GRANT, put("a", "1", 7));
    server.answer(REVOKE, null);
    if (isWrong) server.state = { ...server.state, leases: [] };
    else server.run(REVOKE);
    server.serve(KEEP_ALIVE);
  },
  "a lease that comes back"(server, isWrong) {
    server.serve(GRANT, REVOKE);
    if (isWrong) server.run(GRANT);
    server.serve(KEEP_ALIVE);
  },
  "an event that is missing"(server, isWrong) {
    server.serve(create("1"));
    if (isWrong) server.events.pop();
  },
  "a duplicated event"(server, isWrong) {
    server.serve(put("a", "1"));
    if (isWrong) server.events.push(...server.events);
  },
  "events out of order"(server, isWrong) {
    server.serve(put("a", "1"), put("b", "1"));
    if (isWrong) server.events.reverse();
  },
  "an event without the previous value"(server, isWrong) {
    server.serve(put("a", "1"), put("a", "2"));
    if (isWrong) server.events = server.events.map((event) => ({ ...event, before: null }));
  },
};

for (const [name, play] of Object.entries(FAULTS)) {
  t.test(`checkKeySpace() rejects ${name}`, async (t) => {
    for (const isWrong of [false, true]) {
      const server = new Server();
      play(server, isWrong);
      const { kind, text } = checkKeySpace(server);
      t.equal(kind, isWrong ? "violation" : "linearizable", { text });
    }
  });
}

t.test("checkKeySpace() accepts concurrent requests with expiring leases and lost answers", async (t) => {
  for (let seed = 1; seed <= 5; seed++) {
    const server = new Server();
    const random = new SimRandom(seed);
    const requests = new KvRequests(random, 1);
    for (let step = 0; step < 400; step++) {
      if (random.isTrue(0.05)) server.run(EXPIRE);
      const input = requests.draw();
      const output = random.isTrue(0.1) ? null : server.run(input);
      const heard = random.isTrue(0.1) ? null : output;
      server.answer(input, heard, random.magnitude(1, 100));
      if (heard !== null) requests.answered(input, heard);
    }
    t.equal(checkKeySpace(server).kind, "linearizable", `seed ${seed}`);
  }
});
