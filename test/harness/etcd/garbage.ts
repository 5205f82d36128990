import { createHash } from "node:crypto";
import {
  LEASE_GRANT_REQUEST,
  LEASE_REQUEST,
  PUT_REQUEST,
  RANGE_REQUEST,
  TXN_REQUEST,
  type TxnRequest,
} from "../../../agent/core/store/data/kv-messages.ts";
import { below, createRequest, frame } from "./etcd-client.ts";

export const PREFACE = Buffer.from("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
/** HTTP/2 frame types and one flag (RFC 9113, 6). */
const DATA = 0;
const HEADERS = 1;
const RST_STREAM = 3;
const SETTINGS = 4;
const END_HEADERS = 4;
const NO_ERROR = 0;
const CANCEL = 8;
const NUMBERS = [0, 0, 0, 1, 2, 4, -1, 2 ** 31, 2 ** 53 - 1, 2n ** 63n - 1n, -(2n ** 63n)];

/** Generates nearly valid input, which gets furthest into the server. The same seed gives the same input. */
export class Garbage {
  #state: Buffer;

  constructor(seed: number) {
    this.#state = Buffer.from(String(seed));
  }

  /** A request with extreme numbers, and sometimes with corrupt bytes. */
  request(): { readonly method: string; readonly message: Uint8Array } {
    const any = () => this.#pick(NUMBERS);
    const keys = below("fuzz");
    const range = { ...keys, limit: any(), revision: any(), sortTarget: any(), minModRevision: any() };
    const put = { ...keys, lease: any(), prevKv: true };
    const compare = [{ ...keys, result: any(), target: any(), version: any() }];
    const txn = { compare, success: [{ range }, { put }], failure: [{ txn: { compare } }, {}] };
    const [method, message] = this.#pick(
      Object.entries({
        "KV/Range": RANGE_REQUEST.encode(range),
        "KV/Put": PUT_REQUEST.encode(put),
        "KV/DeleteRange": RANGE_REQUEST.encode(keys),
        "KV/Txn": TXN_REQUEST.encode(txn as unknown as TxnRequest),
        "KV/Compact": LEASE_REQUEST.encode({ id: any() }),
        "Watch/Watch": createRequest({ ...keys, startRevision: any(), watchId: any(), filters: [any()] }),
        "Lease/LeaseGrant": LEASE_GRANT_REQUEST.encode({ id: any(), ttl: any() }),
        [`Lease/Lease${this.#pick(["Revoke", "KeepAlive", "TimeToLive"])}`]: LEASE_REQUEST.encode({
          id: any(),
        }),
      }),
    );
    return { method, message: this.#maybeDamage(message) };
  }

  /** Everything that a client sends on one connection: calls, stream resets, and frames of any type. By default the calls go to etcd's methods. */
  connection(onlyPath?: string): Uint8Array {
    const frames = [PREFACE, http2Frame(SETTINGS, 0, 0, Buffer.alloc(0))];
    for (let id = 1; id < 12; id += 2) {
      const { method, message } = this.request();
      const path = onlyPath ?? `/etcdserverpb.${method}`;
      // RFC 7541: POST and http from the static table, then the authority and the path as literals.
      const headers = Buffer.from(
        `\x83\x86\x01\x01a\x04${String.fromCharCode(path.length)}${path}`,
        "latin1",
      );
      frames.push(
        http2Frame(HEADERS, END_HEADERS, id, headers),
        http2Frame(DATA, this.#below(2), id, frame(message)),
      );
      if (this.#below(3) === 0)
        frames.push(http2Frame(RST_STREAM, 0, id, Buffer.of(0, 0, 0, this.#pick([NO_ERROR, CANCEL]))));
      if (this.#below(8) === 0)
        frames.push(
          http2Frame(
            this.#below(11),
            this.#below(256),
            this.#pick([0, id]),
            this.#state.subarray(0, this.#below(13)),
          ),
        );
    }
    return this.#maybeDamage(Buffer.concat(frames));
  }

  #maybeDamage(bytes: Uint8Array): Uint8Array {
    while (this.#below(3) === 0) bytes[this.#below(bytes.length)] = this.#below(256);
    return this.#below(10) === 0 ? bytes.subarray(0, this.#below(bytes.length)) : bytes;
  }

  #pick<T>(choices: readonly T[]): T {
    return choices[this.#below(choices.length)] as T;
  }

  #below(end: number): number {
    this.#state = createHash("sha256").update(this.#state).digest();
    return Math.floor((this.#state.readUInt32BE() / 2 ** 32) * end);
  }
}

export function http2Frame(
  type: number,
  flags: number,
  id: number,
  payload: Uint8Array,
): Buffer<ArrayBuffer> {
  const head = Buffer.alloc(9);
  head.writeUIntBE(payload.length, 0, 3);
  head.set([type, flags], 3);
  head.writeUInt32BE(id, 5);
  return Buffer.concat([head, payload]);
}
