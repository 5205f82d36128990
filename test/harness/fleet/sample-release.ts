import type { Manifest } from "../../../agent/protocol/artifacts/artifact.ts";
import type { InstallRequest } from "../../../agent/services/update/transaction.ts";

export const DESCRIPTION: Omit<Manifest, "files"> = {
  name: "app",
  version: "2",
  kind: "packages",
  number: 2,
  after: 0,
  drain: false,
  compatible: [],
};
export const MANIFEST: Manifest = { ...DESCRIPTION, files: [] };
export const BY_ROOT: InstallRequest = { id: "1", sha256: "2".repeat(64), isUnattended: false };

/** Stands in for the update service in tests of the fleet alone. */
export const NO_UPDATES = { follow: async () => undefined, status: () => null, problems: () => [] };
