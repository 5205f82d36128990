import type { FleetSiteOptions } from "../../../agent/services/fleet/fleet-site.ts";
import { MemoryDirectory } from "../memory-directory.ts";

function none(): never {
  throw new Error("this test has no other boxes, and opens no tunnel");
}

/** The options of a `FleetSite` that is alone, and that nobody connects to. */
export function withoutRemoteAccess() {
  const ignore = () => () => undefined;
  return {
    nodeId: "n1",
    bus: {
      peers: () => new Map(),
      handle: ignore,
      onDatagram: ignore,
      request: none,
      send: none,
      keyMismatches: () => [],
    },
    directory: new MemoryDirectory(),
    access: {
      revision: 0,
      expired: [],
      grants: [],
      list: none,
      amend: none,
      revoke: none,
      revokeGrants: () => undefined,
    },
    clusterNodes: { list: async () => [] },
    membership: {} as FleetSiteOptions["membership"],
    remoteAccess: "off",
    clusterKeyId: () => "",
    tunnelBytesPerS: none,
    serveApi: none,
    connectKubernetes: none,
  } as const;
}
