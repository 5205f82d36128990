import { isOtherThan } from "../membership/cluster-merge.ts";
import { maybeFollowToken } from "../membership/controller/end-cluster.ts";
import { DataDirectory } from "../membership/data/data-directory.ts";
import { SyncTimes } from "../placement/measure/measure-syncs.ts";
import { NodeDirectory } from "../platform/files/node-directory.ts";
import { ClusterKeys } from "../security/keys/cluster-keys.ts";
import { fetchKeysWithToken } from "../security/keys/key-fetcher.ts";
import { TlsClient } from "../tls/tls-client.ts";
import type { AgentContext } from "./agent-context.ts";
import { NodeStorage } from "./node-storage.ts";

export interface OwnData {
  readonly data: DataDirectory;
  readonly storage: NodeStorage;
  readonly syncTimes: SyncTimes;
  readonly directory: NodeDirectory;
  /** Null if the cluster runs without encryption. */
  readonly keys: ClusterKeys | null;
}

/** Opens this node's identity, its databases and the cluster's keys. With a join token, it may wait for another node to send the keys. */
export async function openData(agent: AgentContext): Promise<OwnData> {
  const { settings, clusterKey, siteAuthorities, token, scope, clock, random, logger, signal } = agent;
  const data = await DataDirectory.open(settings.data, random, clock);
  scope.defer(() => data.close());
  const syncTimes = new SyncTimes(clock);
  const storage = new NodeStorage({ data, logger, clock, syncTimes });
  scope.defer(() => storage.close());
  if (token !== null) await maybeFollowToken({ token, data, storage, random, logger });
  await data.bindTo(settings.cluster);
  const { privateKey: identity } = data.identity;
  const directory = await NodeDirectory.open(data.path);
  const hasToken = token !== null;
  const known = await ClusterKeys.open({ directory, identity, fileKey: clusterKey, hasToken });
  const own = { data, storage, syncTimes, directory };
  // If the node's cluster has other members, the node asks them first: see `KeyFetcher`.
  if (!hasToken || (known !== null && data.hasCompanions)) return { ...own, keys: known };
  const tls = new TlsClient({ certificate: null, siteAuthorities });
  const keys = await fetchKeysWithToken({
    identity,
    directory,
    tls,
    token,
    known,
    brokers: settings.peers,
    clock,
    logger,
    signal,
    isOther: (clusterId) => data.clusterId === null || isOtherThan(data.clusterId, clusterId),
  });
  return { ...own, keys };
}
