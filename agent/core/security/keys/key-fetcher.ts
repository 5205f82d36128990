import type { KeyObject } from "node:crypto";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../platform/crypto/identity-key.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import type { Logger } from "../../../platform/logger.ts";
import type { Bus } from "../../bus/bus.ts";
import type { BrokerLogin } from "../../bus/open-broker-client.ts";
import { type Requester, requestUnauthenticated } from "../../bus/unauthenticated-request.ts";
import { ClusterKeys, type RecordVersion } from "./cluster-keys.ts";
import type { JoinToken } from "./join-tokens.ts";
import { KeyRequest } from "./key-request.ts";

const BROKER_TIMEOUT_MS = 2_000;

export interface KeyFetchOptions extends Pick<Context, "scope" | "logger"> {
  /** The cluster's name. */
  readonly cluster: string;
  readonly keys: ClusterKeys;
  /** The join token that this node was started with, if any. */
  readonly token: JoinToken | null;
  readonly bus: Pick<Bus, "requestUnauthenticated">;
}

/**
 * Fetches the current key from the `trusted` nodes, for a node that was offline during a rotation. A node that was removed in the meantime
 * gets a response only if it has a join token. Resolves with true if the key ring has changed.
 */
export async function fetchMissedKeys(
  options: KeyFetchOptions,
  trusted: readonly string[],
): Promise<boolean> {
  const { cluster, keys, token, bus, scope, logger } = options;
  const request = new KeyRequest({ cluster, identity: keys.identity, token: token?.key ?? null });
  const grant = await bus.requestUnauthenticated({
    timeoutMs: BROKER_TIMEOUT_MS,
    signal: scope.signal,
    encode: (to) => (trusted.includes(to) ? request.encode(to) : null),
    read: (response) => {
      const found = request.read(response, trusted);
      // Ignore a grant from a node that is just as out of date as this one.
      return found !== null && isNewer(found.version, keys.record) ? found : null;
    },
  });
  if (scope.isClosed) return false;
  if (grant === null) {
    logger.log("debug", "Other nodes use a different cluster key, and none has sent it to this node.");
    return false;
  }
  await keys.accept(grant.ring, grant.version);
  const fields = { inUse: grant.ring.inUse };
  logger.log("info", "Fetched the new cluster key, which was rotated while this node was offline.", fields);
  return true;
}

function isNewer(one: RecordVersion, other: RecordVersion | null): boolean {
  return other === null || one.clusterId !== other.clusterId || one.revision > other.revision;
}

/** The timeout for a key request with a join token. The cluster must commit the token's use, which may require an election first. */
const TOKEN_TIMEOUT_MS = 5_000;
const TOKEN_RETRY_MS = 2_000;
const LOG_EVERY = 30;
/** How long a node that already has keys keeps trying its token. One attempt is too few: at boot, the network may come up late. */
const KNOWN_MS = 15_000;

interface TokenFetchOptions extends Pick<Requester, "tls" | "clock"> {
  readonly token: JoinToken;
  /** The brokers through which the cluster may be reachable. */
  readonly brokers: readonly { readonly url: string; readonly login: BrokerLogin | null }[];
  readonly identity: KeyObject;
  /** The directory in which to store the keys. */
  readonly directory: Directory;
  /** The keys that the node already has. They are provisional on a new node. */
  readonly known: ClusterKeys;
  /** Returns true if `clusterId` is not the node's current cluster. */
  readonly isOther: (clusterId: string) => boolean;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

/**
 * Fetches the cluster keys with a join token. A new node retries indefinitely. A node that already has keys gives up after `KNOWN_MS` and
 * keeps its keys, since its token may be left over from an earlier join. Rejects with the signal's reason, or with a disk error.
 */
export async function fetchKeysWithToken(options: TokenFetchOptions): Promise<ClusterKeys> {
  const { token, brokers, tls, identity, directory, known, isOther, clock, logger, signal } = options;
  const { cluster, members } = token;
  const nodeId = nodeIdOfKey(publicKeyOf(identity));
  const knownEndMs = clock.nowMs() + KNOWN_MS;
  let tries = 0;
  return retry(options, TOKEN_RETRY_MS, async () => {
    // Use a new nonce for each attempt, since a late response to an earlier attempt may contain a retired key.
    const request = new KeyRequest({ cluster, identity, token: token.key });
    const granted = new AbortController();
    const requestVia = async ({ url, login }: (typeof brokers)[number]) => {
      const requester = { cluster, nodeId, tls, login, clock };
      const grant = await requestUnauthenticated(url, requester, {
        timeoutMs: TOKEN_TIMEOUT_MS,
        signal: AbortSignal.any([signal, granted.signal]),
        encode: (to) => (members.includes(to) ? request.encode(to) : null),
        read: (response) => request.read(response, members),
      });
      if (grant !== null) granted.abort();
      return grant;
    };
    const grant = (await Promise.all(brokers.map(requestVia))).find((each) => each !== null);
    if (grant !== undefined) {
      if (!known.isProvisional && !isOther(grant.version.clusterId)) return known;
      const keys = await ClusterKeys.begin(directory, identity, grant, members, known);
      logger.log("info", "Received the cluster key. The join token is no longer needed.");
      return keys;
    }
    if (!known.isProvisional && clock.nowMs() >= knownEndMs) {
      logger.log(
        "warn",
        "No node accepted the join token, so it is ignored. To join, check that the cluster is reachable and restart with a new token (trivet token create --join).",
        { cluster },
      );
      return known;
    }
    if (known.isProvisional && tries++ % LOG_EVERY === 0)
      logger.log(
        "warn",
        "No node has accepted the join token yet. If it is used up or expired, create a new one (trivet token create --join).",
        { brokers: brokers.map(({ url }) => url) },
      );
    return AGAIN;
  });
}
