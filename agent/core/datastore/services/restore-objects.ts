import type { Clock } from "../../../platform/clock.ts";
import { json, list, parseJsonObject, text } from "../../../platform/encoding/codec.ts";
import { randomHex, systemRandom } from "../../../platform/random.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { readItems } from "../../store/backup/read-kept.ts";
import type { ObjectKey, ObjectWrite } from "../../store/data/objects.ts";
import { LINEAGE_KEY, type SavedItem, TOKEN_KIND } from "../../store/data/saved-objects.ts";
import { noticeOf } from "../../store/data/stream.ts";
import { TIME_ZONE, TIME_ZONE_KEY } from "../../store/data/time-zone.ts";
import { retryConflict } from "../objects-service.ts";
import type { ObjectsRequest, RestoredObjects } from "../sql-service.ts";
import type { DataServices } from "./services.ts";

/** Brings back a backup's objects, retained messages, tokens and time zone with ordinary writes, so it can be repeated. It deletes nothing. */

const TIMEOUT = { timeoutMs: 60_000 } as const;
const CURRENT = { level: "linearizable", ...TIMEOUT } as const;
const LINEAGE = json(list(text));
/** This many writes share a commit. Each may have a megabyte. */
const CONCURRENT_MAX = 16;

interface Parts extends Pick<DataServices, "objects" | "stream"> {
  readonly ownKinds: readonly string[];
  readonly clock: Clock;
}

type Item<Kind> = SavedItem & { readonly is: Kind };

/** See `DatabaseService.restoreObjects`. */
export async function restoreObjects(parts: Parts, request: ObjectsRequest): Promise<RestoredObjects> {
  // The tokens come first, because a message is retained only while its publisher's token exists.
  const tokens = request.tokensPath === null ? [] : await restoreTokens(parts, request.tokensPath);
  const counts = { object: 0, message: 0, token: 0 };
  let timeZone: string | undefined;
  const restore = async (item: SavedItem): Promise<void> => {
    if (item.is === "object" && item.key.kind === TIME_ZONE_KEY.kind) {
      timeZone = await restoreTimeZone(parts, item.body);
      return;
    }
    const isRestored =
      item.is === "message"
        ? await restoreMessage(parts, item)
        : item.is === "object" && (await restoreObject(parts, item, request.keptAfter));
    if (isRestored) counts[item.is] += 1;
  };
  const batch: SavedItem[] = [];
  for await (const item of readItems(request.path))
    if (batch.push(item) === CONCURRENT_MAX) await Promise.all(batch.splice(0).map(restore));
  await Promise.all(batch.map(restore));
  return { objects: counts.object, messages: counts.message, tokens, ...(timeZone && { timeZone }) };
}

/** Resolves with the zone's name if that has changed the cluster's zone. */
async function restoreTimeZone(parts: Parts, body: string): Promise<string | undefined> {
  const saved = TIME_ZONE.decode(Buffer.from(body, "base64"));
  const { object } = await parts.objects.get(TIME_ZONE_KEY, CURRENT);
  const present = object && TIME_ZONE.decode(object.body);
  if (present !== null && (!present.isProvisional || present.name === saved.name)) return undefined;
  // The state machine follows no precondition on the zone's revision. It stays provisional, so that another restore can undo this one.
  await put(parts, TIME_ZONE_KEY, TIME_ZONE.encode({ ...saved, isProvisional: true }), null);
  return saved.name;
}

async function restoreObject(
  parts: Parts,
  { key, body }: Item<"object" | "token">,
  keptAfter: number,
): Promise<boolean> {
  // The backup may have been edited.
  if (parts.ownKinds.includes(key.kind)) return false;
  const revision = (await parts.objects.get(key, CURRENT)).object?.revision ?? 0;
  return revision <= keptAfter && put(parts, key, Buffer.from(body, "base64"), revision);
}

async function restoreMessage({ stream, clock }: Parts, item: Item<"message">): Promise<boolean> {
  const { topic, account, expiresMs } = item;
  const lifeMs = expiresMs === null ? undefined : Math.ceil(expiresMs - clock.wallMs());
  if (lifeMs !== undefined && lifeMs <= 0) return false;
  // What a device has published since is more recent.
  if ((await stream.retained([{ from: topic, to: topic }], CURRENT)).messages.length > 0) return false;
  const payload = Buffer.from(item.payload, "base64");
  const details = Buffer.from(item.details, "base64");
  const message = { topic, payload, details, isRetained: true, lifeMs };
  const messages = [noticeOf(message), message];
  // The message has fitted into its token's share before.
  const payer = account === null ? undefined : { name: account, share: 100 };
  const { outcome } = await stream.step({ kind: "commit", reader: null, messages, account: payer }, TIMEOUT);
  return outcome === "done";
}

/** Resolves with the names of the tokens that have come back. A cluster takes over the tokens of a lineage only once. */
async function restoreTokens(parts: Parts, path: string): Promise<readonly string[]> {
  const inherited = await readLineage(path);
  const own = await requireLineage(parts);
  if (inherited.length === 0 || inherited.some((id) => own.includes(id))) return [];
  const names: string[] = [];
  for await (const item of readItems(path)) {
    if (item.is !== "token" || item.key.kind !== TOKEN_KIND) continue;
    const body = Buffer.from(item.body, "base64");
    if (!isAppToken(item.key.name, body) && (await put(parts, item.key, body, 0))) names.push(item.key.name);
  }
  await put(parts, LINEAGE_KEY, LINEAGE.encode([...own, ...inherited]), null);
  return names;
}

/** The site makes these itself, and a rebuilt site makes new ones. */
export function isAppToken(name: string, body: Uint8Array): boolean {
  return /^app\..+\.\w+$/.test(name) && parseJsonObject(body)?.["maker"] === undefined;
}

/** Resolves with this cluster's lineage, and begins it if there is none. See `LINEAGE_KEY`. */
export function requireLineage({ objects }: Pick<Parts, "objects">): Promise<readonly string[]> {
  return retryConflict(async () => {
    const { object } = await objects.get(LINEAGE_KEY, CURRENT);
    if (object !== null) return LINEAGE.decode(object.body);
    const lineage = [randomHex(systemRandom, 16)];
    await objects.write(
      [{ kind: "put", key: LINEAGE_KEY, body: LINEAGE.encode(lineage), revision: 0 }],
      TIMEOUT,
    );
    return lineage;
  });
}

/** Resolves with the lineage in a backup that `prepareLoad` has unpacked. It is empty if the backup has no tokens. */
export async function readLineage(path: string): Promise<readonly string[]> {
  for await (const item of readItems(path))
    if (item.is === "token" && item.key.kind === LINEAGE_KEY.kind)
      return LINEAGE.tryDecode(Buffer.from(item.body, "base64")) ?? [];
  return [];
}

/** Resolves with false if the object has changed since it had that revision. */
async function put(
  { objects }: Parts,
  key: ObjectKey,
  body: Uint8Array,
  revision: number | null,
): Promise<boolean> {
  const write: ObjectWrite = { kind: "put", key, body, revision };
  try {
    await objects.write([write], TIMEOUT);
    return true;
  } catch (error) {
    if (isTrivetError(error, "conflict")) return false;
    throw error;
  }
}
