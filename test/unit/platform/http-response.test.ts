import { once } from "node:events";
import { createServer, get } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { responseTo } from "../../../agent/platform/async/http-response.ts";

const BODY = Buffer.alloc(1024 * 1024);
const server = createServer((_, response) => response.end(BODY));
await once(server.listen(0, "127.0.0.1"), "listening");
t.teardown(() => void server.close());
const request = () => get({ host: "127.0.0.1", port: (server.address() as AddressInfo).port, agent: false });

t.test("a body loses nothing while its reader takes a break", async (t) => {
  const response = await responseTo(request(), BODY.length);
  let bytes = 0;
  for await (const part of response.iterator({ destroyOnReturn: false })) {
    bytes += part.length;
    break;
  }
  await delay(50);
  t.equal(bytes + (await buffer(response)).length, BODY.length);
});

t.test("a body above the limit fails, even before it is read", async (t) => {
  for (const bytesMax of [0, BODY.length - 1]) {
    const response = await responseTo(request(), bytesMax);
    await delay(50);
    await t.rejects(buffer(response), { message: `the response exceeds ${bytesMax} bytes` });
  }
});
