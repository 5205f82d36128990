import { once } from "node:events";
import { request } from "node:http";
import { buffer } from "node:stream/consumers";

/** Resolves with the body, or rejects if it reports an error. `fetch` would take longer than the servers do, and hide their differences. */
export async function send(method: string, url: string, body?: string): Promise<Buffer> {
  const [response] = await once(request(url, { method }).end(body), "response");
  const received = await buffer(response);
  const hasFailed = response.statusCode >= 300 || received.includes('"error":"');
  if (hasFailed) throw new Error(`${response.statusCode} ${received.subarray(0, 200)}`);
  return received;
}

/** Returns a function that sends these statements, in rqlite's format. */
export function posting(url: string, statements: readonly unknown[]): () => Promise<Buffer> {
  const body = JSON.stringify(statements);
  return () => send("POST", url, body);
}
