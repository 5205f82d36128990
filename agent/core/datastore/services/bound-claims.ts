import { invariant } from "../../../platform/invariant.ts";
import { keyToString } from "../../store/data/kv.ts";
import { type KeyRange, type KeyValue, RANGE_REQUEST, RANGE_RESPONSE } from "../../store/data/kv-messages.ts";
import type { KvService } from "../kv-service.ts";

const VOLUMES = "/registry/persistentvolumes/";
const CLAIMS = "/registry/persistentvolumeclaims/";
const PAGE_KEYS = 100;

/**
 * Resolves with the keys that a restore must keep so that no claim loses its volume: see `Service.keptKeys`. They come from the key space
 * itself, because Kubernetes may not have started on this box, or may be the reason for the restore.
 */
export async function findBoundClaims(kv: Pick<KvService, "read">): Promise<readonly string[]> {
  const volumes = (await readAll(kv, VOLUMES)).map(({ key }) => keyToString(key).slice(VOLUMES.length));
  return (await readAll(kv, CLAIMS)).flatMap(({ key, value }) => {
    // A bound claim has its volume's name, whether it is stored as protobuf or as JSON.
    const bound = volumes.filter((name) => Buffer.from(value).includes(name));
    if (bound.length === 0) return [];
    const [namespace] = keyToString(key).slice(CLAIMS.length).split("/");
    const around = [`/registry/namespaces/${namespace}`, `/registry/pods/${namespace}/`];
    return [keyToString(key), ...bound.map((name) => VOLUMES + name), ...around];
  });
}

async function readAll(kv: Pick<KvService, "read">, prefix: string): Promise<readonly KeyValue[]> {
  const all: KeyValue[] = [];
  for (let range = toRange(prefix); ;) {
    const request = RANGE_REQUEST.encode({ ...range, limit: PAGE_KEYS });
    const found = await kv.read({ kind: "kv-range", request }, { level: "linearizable", timeoutMs: 60_000 });
    invariant(found.kind === "kv-range", "a range has a response of another kind");
    const { kvs, more } = RANGE_RESPONSE.decode(found.response);
    all.push(...kvs);
    const last = kvs.at(-1);
    if (!more || last === undefined) return all;
    range = { ...range, key: Buffer.concat([last.key, Buffer.of(0)]) };
  }
}

/** "0" follows "/", so the range for a prefix ends just after its last key. */
export function toRange(key: string): KeyRange {
  return { key: Buffer.from(key), rangeEnd: Buffer.from(key.endsWith("/") ? `${key.slice(0, -1)}0` : "") };
}
