import type { KeyObject } from "node:crypto";
import type { BrokerLogin } from "../../bus/open-broker-client.ts";
import { requestUnauthenticated, type UnauthenticatedClient } from "../../bus/unauthenticated-request.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { nodeIdOfKey, publicKeyOf } from "../../platform/identity-key.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { ClusterKeys } from "./cluster-keys.ts";
import type { JoinToken } from "./join-token.ts";
import { KeyRequest } from "./key-request.ts";

/** Allows time for an election, since the cluster must commit the use of the token. */
const BROKER_TIMEOUT_MS = 5_000;
const RETRY_MS = 2_000;
const LOG_EVERY = 30;
/** How long a node that already has keys tries its token. At boot, the network may come up later than the agent. */
const KNOWN_MS = 15_000;

interface KeysByTokenOptions {
  readonly token: JoinToken;
  /** The brokers through which the cluster may be reachable. */
  readonly brokers: readonly { readonly url: string; readonly login: BrokerLogin | null }[];
  readonly tls: UnauthenticatedClient["tls"];
  readonly identity: KeyObject;
  /** The directory in which to store the keys. */
  readonly directory: Directory;
  /** The keys that the node already has from its current cluster, or null. */
  readonly known: ClusterKeys | null;
  /** Returns true if `clusterId` is not the node's current cluster. */
  readonly isOther: (clusterId: string) => boolean;
  readonly clock: Clock;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

/**
 * Fetches the cluster keys with a join token. A new node retries indefinitely. A node that already has keys tries only briefly and then
 * keeps them, since its token may be a leftover. Rejects with `stopping` when aborted, or with a disk error.
 */
export async function keysByToken(options: KeysByTokenOptions): Promise<ClusterKeys> {
  const { token, brokers, tls, identity, directory, known, isOther, clock, logger, signal } = options;
  const { cluster, members } = token;
  const nodeId = nodeIdOfKey(publicKeyOf(identity));
  const knownEndMs = clock.nowMs() + KNOWN_MS;
  for (let tries = 0; !signal.aborted; tries++) {
    // Use a new nonce for each attempt, since a late response to an earlier one may contain a retired key.
    const request = new KeyRequest({ cluster, identity, token: token.key });
    const answered = new AbortController();
    const ask = async ({ url, login }: (typeof brokers)[number]) => {
      const asker = { cluster, nodeId, tls, login, clock };
      const grant = await requestUnauthenticated(url, asker, {
        ...{ timeoutMs: BROKER_TIMEOUT_MS, signal: AbortSignal.any([signal, answered.signal]) },
        ask: (to) => (members.includes(to) ? request.encode(to) : null),
        read: (answer) => request.read(answer, members),
      });
      if (grant !== null) answered.abort();
      return grant;
    };
    const grant = (await Promise.all(brokers.map(ask))).find((each) => each !== null);
    if (grant !== undefined) {
      if (known !== null && !isOther(grant.place.clusterId)) return known;
      const keys = await ClusterKeys.begin(directory, identity, grant, members, known);
      logger.log("info", "Received the cluster key. The join token is no longer needed.");
      return keys;
    }
    if (known !== null && clock.nowMs() >= knownEndMs) {
      logger.log(
        "warn",
        "No node accepted the join token, so it is ignored. To join, check that the cluster is reachable and restart with a new token (trivet token create).",
        { cluster },
      );
      return known;
    }
    if (known === null && tries % LOG_EVERY === 0)
      logger.log(
        "warn",
        "No node has accepted the join token yet. If it is used up or expired, create a new one (trivet token create).",
        { brokers: brokers.map(({ url }) => url) },
      );
    await pause(clock, RETRY_MS, signal).catch(() => undefined);
  }
  throw new TrivetError("stopping", "This node was stopped before it received the cluster key.");
}
