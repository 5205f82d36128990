import type { ObjectKey } from "./objects.ts";

/** What a backup holds besides the tables and the etcd keys: the users' objects, the retained messages and the access tokens. */

export const TOKEN_KIND = "access";

/**
 * This object lists random ids: one of this cluster's own, and those of the clusters whose tokens it has taken over. A backup holds it with
 * the tokens. If a cluster shares an id with a backup, it knows better than that backup which of the tokens have been revoked.
 */
export const LINEAGE_KEY: ObjectKey = { kind: "backup", namespace: "", name: "lineage" };

/** The files from which a backup takes them. Each is either the replica's database or another backup. */
export interface ObjectSources {
  readonly objectsPath: string;
  readonly messagesPath: string;
  /** Null to omit the tokens. */
  readonly tokensPath: string | null;
  /** The kinds of Trivet's own objects, which are omitted. */
  readonly ownKinds: readonly string[];
}

/** One line of JSON in the file into which `validateUpload` unpacks them. Bytes are in base64. */
export type SavedItem =
  | { readonly is: "object" | "token"; readonly key: ObjectKey; readonly body: string }
  | {
      readonly is: "message";
      readonly topic: string;
      readonly account: string | null;
      /** A Unix time in milliseconds, or null. */
      readonly expiresMs: number | null;
      readonly payload: string;
      readonly details: string;
    };

export function unpackedPath(backupPath: string): string {
  return `${backupPath}-objects`;
}
