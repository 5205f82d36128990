import { once } from "node:events";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { cachedDataVersionTag } from "node:v8";
import t, { type Test } from "tap";
import type { RequestHandler } from "../../../agent/core/bus/requests/request-server.ts";
import { Transfers } from "../../../agent/core/bus/requests/transfer.ts";
import { nextTurn, systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor } from "../../harness/test-scope.ts";

const clock = new ManualClock();
const CHUNKS = [0, 1, 2, 3].map((nth) => Buffer.alloc(1024 * 1024, nth));

/** Starts a transfer of `stream` from a node to itself. `isLost` decides, for each response, whether it is lost. */
function transfer(t: Test, stream: Readable, isLost = () => false): Promise<AsyncIterable<Uint8Array>> {
  const scope = scopeFor(t, clock);
  let serve: RequestHandler;
  const bus = {
    handle(_: string, handler: RequestHandler) {
      serve = handler;
      return () => undefined;
    },
    async request(to: string, _: string, body: Uint8Array) {
      const response = await serve(to, body, { signal: scope.signal, deadlineMs: Infinity });
      if (isLost()) throw new TrivetError("request-timeout", "lost");
      return response;
    },
  };
  return new Transfers<null>({ scope, bus }, "file", async () => stream).fetch(
    "self",
    null,
    async (chunks) => chunks,
  );
}

t.test("Transfers changes V8's flags only until the chunks pause", async (t) => {
  // The tag is a hash of V8's version and flags.
  const usual = cachedDataVersionTag();
  await buffer(await transfer(t, Readable.from(CHUNKS)));
  t.not(cachedDataVersionTag(), usual);
  clock.advance(5_000);
  t.equal(cachedDataVersionTag(), usual);
});

t.test("Transfers reads one chunk ahead of the receiver, and no more", async (t) => {
  const stream = new Readable({ objectMode: true, read: () => undefined });
  for (const chunk of CHUNKS) stream.push(chunk);
  await transfer(t, stream);
  await nextTurn(systemClock);
  t.equal(stream.readableLength, CHUNKS.length - 2);
});

t.test("Transfers resends a chunk whose response was lost", async (t) => {
  let responses = 0;
  const chunks = await transfer(t, Readable.from(CHUNKS), () => responses++ % 2 === 0);
  t.ok((await buffer(chunks)).equals(Buffer.concat(CHUNKS)));
});

t.test("Transfers reports a failed read only when the receiver asks for that chunk", async (t) => {
  const stream = new Readable({ read: () => undefined });
  stream.push(CHUNKS[0]);
  const chunks = await transfer(t, stream);
  await once(stream.destroy(new Error("bad sector")), "error");
  await nextTurn(systemClock);
  await t.rejects(buffer(chunks), /bad sector/);
});
