import { generateKeyPairSync } from "node:crypto";
import { ClusterKeys } from "../../agent/core/security/keys/cluster-keys.ts";
import { MemoryDirectory } from "./memory-directory.ts";

/** Keys for a member whose test is not about keys. The leader never records a provisional key, so these add nothing to the log. */
export const PROVISIONAL_KEYS = ClusterKeys.provisional(
  new MemoryDirectory(),
  generateKeyPairSync("ed25519").privateKey,
);
