import { once } from "node:events";
import { connect, Socket } from "node:net";
import t from "tap";
import { ConnectionLimiter } from "../../../agent/core/api/http/connections.ts";
import type { ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import type { CommandResult, Query } from "../../../agent/core/store/data/types.ts";
import { parseStatements } from "../../../agent/core/store/sql/parse-statements.ts";
import { type Clock, systemClock, type Timer } from "../../../agent/platform/clock.ts";
import { post, readUntil, start, statusOf, talk } from "../../harness/api/api-fixture.ts";
import { noObjects } from "../../harness/api/no-objects.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const HOST = "Host: localhost";
const query = (sql: string): string => `GET /db/query?q=${sql} HTTP/1.1\r\n${HOST}\r\n\r\n`;
const execute = (sql: string, { headers = "", padding = 0 } = {}): string => {
  const body = `${JSON.stringify([sql])}${" ".repeat(padding)}`;
  return `POST /db/execute HTTP/1.1\r\n${HOST}\r\n${headers}Content-Length: ${body.length}\r\n\r\n${body}`;
};
const WATCH = `GET /objects?watch HTTP/1.1\r\n${HOST}\r\n\r\n`;
const LAST = `GET /livez HTTP/1.1\r\n${HOST}\r\nConnection: close\r\n\r\n`;

/** A result of 24 MiB, of which the kernel buffers 2 to 6. Two of these use up the budget for unsent read responses. */
const LARGE: CommandResult = [
  {
    kind: "rows",
    columns: ["a"],
    types: [""],
    values: Array.from({ length: 192 }, () => ["x".repeat(128 * 1024)]),
  },
];

/** An SQL service that records its statements, and does not answer "slow" until it is released. */
class HeldSql implements SqlService {
  readonly asked: string[] = [];
  readonly #held: (() => void)[] = [];

  async execute([statement]: readonly { readonly sql: string }[]): Promise<CommandResult> {
    const sql = statement?.sql ?? "";
    this.asked.push(sql);
    if (sql === "slow") await new Promise<void>((resolve) => this.#held.push(resolve));
    return sql === "large" ? LARGE : [];
  }

  readonly transact = (): Promise<never> => Promise.reject(new Error("not used"));

  async query({ json }: Query): Promise<CommandResult> {
    return await this.execute(parseStatements(json));
  }

  async openSession(): Promise<number> {
    return 1;
  }

  letGo(): void {
    for (const resolve of this.#held.splice(0)) resolve();
  }

  hasBeenAsked(count: number): Promise<true> {
    return until(`${count} statements`, DEADLINE_MS, async () => (this.asked.length >= count ? true : null));
  }
}

/** An object service in which nothing changes. Counts the waiting watches. */
class StillObjects implements ObjectsService {
  readonly get = noObjects.get;
  readonly list = noObjects.list;
  readonly write = noObjects.write;
  waiting = 0;

  async watchFrom(): Promise<number> {
    return 1;
  }

  async changes({
    waitMs,
    signal,
  }: Parameters<ObjectsService["changes"]>[0]): ReturnType<ObjectsService["changes"]> {
    if (waitMs > 0 && !signal.aborted) {
      this.waiting++;
      await once(signal, "abort");
      this.waiting--;
    }
    return { changes: [], revision: 1 };
  }
}

/** The system clock, with a record of the active timers. */
class CountedClock implements Clock {
  readonly running = new Set<object>();
  readonly nowMs = systemClock.nowMs;
  readonly wallMs = systemClock.wallMs;
  readonly defer = systemClock.defer;

  setTimer(delayMs: number, callback: () => void): Timer {
    const key = {};
    this.running.add(key);
    const timer = systemClock.setTimer(delayMs, () => {
      this.running.delete(key);
      callback();
    });
    const cancel = (): void => {
      this.running.delete(key);
      timer.cancel();
    };
    return { cancel };
  }
}

async function open(port: number, bytes: string): Promise<Socket> {
  const socket = connect(port, "127.0.0.1");
  await once(socket, "connect");
  socket.write(bytes);
  return socket;
}

t.test("queued responses are released when their client disconnects", async (t) => {
  const asked = (_socket: Socket, sql: HeldSql, count: number): Promise<true> => sql.hasBeenAsked(count);
  const answered = (socket: Socket): Promise<unknown> => once(socket, "readable");
  const firsts = [
    { name: "a watch", first: WATCH, hasBegun: answered },
    { name: "a slow query", first: query("slow"), hasBegun: asked },
    { name: "an answer that is not read", first: query("large"), hasBegun: answered },
  ];
  for (const { name, first, hasBegun } of firsts) {
    const sql = new HeldSql();
    const objects = new StillObjects();
    const clock = new CountedClock();
    const { port, url } = await start(t, { sql, objects, clock });
    for (let nth = 0; nth < 3; nth++) {
      const socket = await open(port, first + query("large") + WATCH + query("large"));
      await hasBegun(socket, sql, nth + 1);
      // Once another connection has been served, the requests that came with the first one have been parsed too.
      t.equal((await fetch(`${url}/livez`)).status, 200);
      socket.destroy();
      sql.letGo();
    }
    await until(`reads are accepted again after ${name}`, DEADLINE_MS, async () => {
      const { status } = await post(`${url}/db/query`, '["SELECT 1"]');
      return status === 200 ? true : null;
    });
    await until(`no watch is left after ${name}`, DEADLINE_MS, async () =>
      objects.waiting === 0 ? true : null,
    );
    await until(`no timer is left after ${name}`, DEADLINE_MS, async () =>
      clock.running.size === 0 ? true : null,
    );
  }
});

t.test("a client that disconnects before its response is ready leaves no timer behind", async (t) => {
  const sql = new HeldSql();
  const clock = new CountedClock();
  const large: SqlService = {
    execute: sql.execute,
    openSession: sql.openSession,
    transact: sql.transact,
    query: async (request) => {
      await sql.query(request);
      return LARGE;
    },
  };
  const { port, url } = await start(t, { sql: large, clock });
  const socket = await open(port, query("slow"));
  await sql.hasBeenAsked(1);
  socket.destroy();
  t.equal((await fetch(`${url}/livez`)).status, 200);
  sql.letGo();
  await until("no timer is left", DEADLINE_MS, async () => (clock.running.size === 0 ? true : null));
});

t.test("the requests of a connection are handled one at a time [RFC 9112 9.3.2]", async (t) => {
  const sql = new HeldSql();
  const { port, url } = await start(t, { sql });
  const requests = [
    execute("slow"),
    query("large").replace("GET", "HEAD"),
    // This is more than Node buffers of an unread body.
    execute("second", { padding: 1024 * 1024 }),
    execute("third", { headers: "Expect: 100-continue\r\n" }),
    LAST,
  ];
  const socket = await open(port, requests.join(""));
  const received = readUntil(socket, () => false);
  await sql.hasBeenAsked(1);
  t.equal((await fetch(`${url}/livez`)).status, 200);
  t.same(sql.asked, ["slow"], "the later requests have not started");
  sql.letGo();
  const statuses = (await received).match(/(?<=HTTP\/1.1 )\d+/g);
  t.same(sql.asked, ["slow", "large", "second", "third"]);
  t.same(statuses, ["200", "200", "200", "100", "200", "200"]);
});

t.test("pipelined requests are not run after their client disconnects", async (t) => {
  const sql = new HeldSql();
  const { port, url } = await start(t, { sql });
  const socket = await open(port, execute("slow") + execute("second") + execute("third").slice(0, -1));
  await sql.hasBeenAsked(1);
  socket.destroy();
  t.equal((await fetch(`${url}/livez`)).status, 200);
  sql.letGo();
  await post(`${url}/db/execute`, '["other"]');
  t.same(sql.asked, ["slow", "other"]);
});

t.test("a connection that pipelines too much gets the allowed responses and is closed", async (t) => {
  const sql = new HeldSql();
  const { port, url } = await start(t, { sql });
  const socket = await open(port, query("slow") + query("small").repeat(400));
  const received = readUntil(socket, () => false);
  await sql.hasBeenAsked(1);
  t.equal((await fetch(`${url}/livez`)).status, 200);
  sql.letGo();
  const text = await received;
  t.same(text.match(/HTTP\/1.1 200/g)?.length, 101);
  t.match(text, /HTTP\/1.1 503(?:.*\r\n)*connection: close\r\n(?:.*\r\n)*\r\n\{"code":"overloaded".*\}\n$/i);
  t.equal(sql.asked.length, 101);
});

t.test("1,000 idle local connections lock no client out, and a watch continues", async (t) => {
  const objects = new StillObjects();
  const hourMs = 3_600_000;
  const timeouts = {
    headersTimeout: hourMs,
    requestTimeout: hourMs,
    keepAliveTimeout: hourMs,
    connectionsCheckingInterval: hourMs,
  };
  const { port, url } = await start(t, { objects, timeouts });
  const watch = await open(port, WATCH);
  await once(watch, "readable");
  const idle = await Promise.all(Array.from({ length: 1_000 }, () => open(port, "")));
  t.teardown(() => {
    for (const socket of [watch, ...idle]) socket.destroy();
  });
  t.equal((await fetch(`${url}/livez`)).status, 200);
  t.equal(objects.waiting, 1);
});

t.test("ConnectionLimiter closes the connection that has been idle longest", (t) => {
  const one = new Socket();
  const two = new Socket();
  const three = new Socket();
  const four = new Socket();
  let busy = [one];
  const limiter = new ConnectionLimiter(3, () => busy);
  for (const socket of [one, two, three]) limiter.accept(socket);
  limiter.markUsed(two);
  limiter.accept(four);
  const states = (): readonly boolean[] => [one, two, three, four].map(({ destroyed }) => destroyed);
  t.strictSame(states(), [false, false, true, false]);
  busy = [one, two, four];
  const late = new Socket();
  limiter.accept(late);
  t.ok(late.destroyed, "no connection is closed while it is being served");
  t.strictSame(states(), [false, false, true, false]);
  t.end();
});

t.test("the error for malformed HTTP is not sent as the response to the previous request", async (t) => {
  const sql = new HeldSql();
  const { port, url } = await start(t, { sql });
  const socket = await open(port, `${execute("slow")}nonsense\r\n\r\n`);
  const received = readUntil(socket, () => false);
  await sql.hasBeenAsked(1);
  t.equal((await fetch(`${url}/livez`)).status, 200);
  sql.letGo();
  const text = await received;
  t.equal(statusOf(text), 200);
  t.match(text, /connection: close/i);
  t.equal(text.match(/HTTP\/1.1/g)?.length, 1);

  const reading = await open(port, `${query("large")}nonsense\r\n\r\n`);
  t.notMatch(
    (await readUntil(reading, () => false)).slice(-1_000),
    /HTTP/,
    "nor is it mixed into that response",
  );
});

t.test("a CONNECT after a watch ends both", async (t) => {
  const objects = new StillObjects();
  const { port } = await start(t, { objects });
  await talk(port, `${WATCH}CONNECT a:1 HTTP/1.1\r\n${HOST}\r\n\r\n`);
  await until("the watch has ended", DEADLINE_MS, async () => (objects.waiting === 0 ? true : null));
});

t.test("close() does not start pipelined requests", async (t) => {
  const sql = new HeldSql();
  const { port, close } = await start(t, { sql });
  const socket = await open(port, execute("slow") + execute("second"));
  const received = readUntil(socket, () => false);
  await sql.hasBeenAsked(1);
  const closed = close();
  sql.letGo();
  t.equal((await received).match(/HTTP\/1.1 200/g)?.length, 1);
  await closed;
  t.same(sql.asked, ["slow"]);
});

t.test("close() serves the request queued after a response that has begun, and no later one", async (t) => {
  const sql = new HeldSql();
  const { port, close } = await start(t, { sql });
  const socket = await open(port, query("large") + query("second") + query("third"));
  await once(socket, "readable");
  const closed = close();
  const text = await readUntil(socket, () => false);
  await closed;
  t.match(text.slice(-1_000), /connection: close/i);
  t.same(sql.asked, ["large", "second"]);
});
