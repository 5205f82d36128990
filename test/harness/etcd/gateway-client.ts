import { type OutgoingHttpHeaders, type RequestOptions, request } from "node:http";
import { DEADLINE_MS, until } from "../until.ts";

// biome-ignore lint/suspicious/noExplicitAny: the tests look at arbitrary parts of the responses.
export type Json = any;

export const base64 = (text: string): string => Buffer.from(text).toString("base64");

/** A request to the JSON gateway. Unlike `fetch`, it can set any header, and adds none of a browser's. */
export class GatewayCall {
  /** Resolves with the HTTP status once the response has ended, or with 0 if the connection was cut. */
  readonly ended: Promise<number>;
  readonly cancel: () => void;
  #text = "";

  /** A `body` that is a string is sent as it is. */
  constructor(to: RequestOptions, path: string, body: unknown, headers: OutgoingHttpHeaders = {}) {
    const outgoing = request({ host: "127.0.0.1", method: "POST", agent: false, path, headers, ...to });
    this.cancel = () => outgoing.destroy();
    this.ended = new Promise((resolve) => {
      outgoing.on("error", () => resolve(0));
      outgoing.on("response", (incoming) => {
        incoming.on("data", (chunk: Buffer) => {
          this.#text += chunk;
        });
        incoming.on("close", () => resolve(incoming.complete ? (incoming.statusCode ?? 0) : 0));
      });
    });
    outgoing.end(typeof body === "string" ? body : JSON.stringify(body));
  }

  /** Resolves with all messages so far, once there are `count` of them. */
  untilMessages(count: number): Promise<Json[]> {
    return until(`${count} messages`, DEADLINE_MS, async () => {
      const lines = this.#text.split("\n").slice(0, -1);
      return lines.length >= count ? lines.map((line) => JSON.parse(line)) : null;
    });
  }

  /** Resolves with the fields of the last message, and with the HTTP status as `status`. */
  async response(): Promise<Json> {
    const status = await this.ended;
    const last = this.#text.trim().split("\n").at(-1) ?? "";
    return { status, ...(last.startsWith("{") ? JSON.parse(last) : { text: last }) };
  }
}
