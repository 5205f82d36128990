import { TrivetError } from "../../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import { reserveBytes } from "../../replica/disk-state.ts";
import type { StoreFiles } from "../datastore.ts";
import type { DatabaseService, QueryOptions } from "../sql-service.ts";
import type { LoadParts } from "./load-database.ts";
import { ClusterReplacedData } from "./replaced-data.ts";
import { createServices } from "./services.ts";

interface DatabaseParts extends LoadParts {
  /** The directory of this node's databases. */
  readonly directory: string;
}

export function clusterDatabase(parts: DatabaseParts): DatabaseService {
  const { datastore, clock, disk, directory, ownKinds } = parts;
  const { objects, stream } = createServices(datastore, clock);
  const withFiles = <T>(
    { level, timeoutMs }: QueryOptions,
    act: (store: StoreFiles) => Promise<T>,
  ): Promise<T> =>
    new Promise((resolve, reject) => {
      const request = { kind: "files", use: (store: StoreFiles) => act(store).then(resolve) } as const;
      datastore.read(request, { level, deadline: new Deadline(clock, timeoutMs) }).catch(reject);
    });
  return {
    async backUp(path, request) {
      const hasTokens = request.objects === "with-tokens";
      if (hasTokens && request.level !== "none")
        await (await import("./restore-objects.ts")).requireLineage({ objects });
      const options = { ...request, objects: request.objects && { hasTokens, ownKinds } };
      // A backup must leave `watermarkBytes` free, or writes would be blocked. If space is already low, only the reserve must stay free.
      const leaveBytes = disk.state === "ok" ? disk.watermarkBytes : reserveBytes(disk.watermarkBytes);
      return withFiles(request, (store) => store.backUp(path, { ...options, leaveBytes }));
    },
    openSnapshot: (options) => withFiles(options, (store) => store.openCurrentSnapshot()),
    async vacuum({ timeoutMs }) {
      if (await withFiles({ level: "none", timeoutMs }, (store) => store.vacuum())) return;
      throw new TrivetError("store-busy", "A snapshot or a backup is reading the database. Try again later.");
    },
    load: async (path, request) => (await import("./load-database.ts")).loadDatabase(parts, path, request),
    restoreObjects: async (request) =>
      (await import("./restore-objects.ts")).restoreObjects({ objects, stream, clock, ownKinds }, request),
    replaced: new ClusterReplacedData(objects, directory, clock),
  };
}
