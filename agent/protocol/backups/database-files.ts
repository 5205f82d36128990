import { bool, json, nullable, object, optional, text } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type Backup, DATABASE } from "./backup.ts";

/**
 * The files in the directory `database` of a snapshot.
 *
 * `sql` is the replica's own file, which any SQLite can open. An export would be smaller, but VACUUM renumbers the pages, so that restic
 * would find little that it already has.
 */
export const FILES = {
  sql: "app.db",
  etcd: "etcd.db",
  objects: "objects.db",
  manifest: "manifest.json",
} as const;

interface Manifest {
  readonly hasEtcd: boolean;
  /** Absent in the backups of earlier releases. */
  readonly hasObjects?: boolean | undefined;
  /** The result of `BackedUpKubernetes.save`. */
  readonly kubernetes: string | null;
}

export const MANIFEST = json(
  object<Manifest>({ hasEtcd: bool, kubernetes: nullable(text), hasObjects: optional(bool) }),
);
const MANIFEST_BYTES_MAX = 64 * 1024;

/** Throws `not-loadable`. */
export function parseManifest(bytes: Uint8Array): Manifest {
  const manifest = MANIFEST.tryDecode(bytes);
  if (manifest === null) throw new TrivetError("not-loadable", "The backup's manifest is malformed.");
  return manifest;
}

/** Makes restic print one of the files. Unlike `restic restore`, this cannot be made to create links, or to fill the disk. */
export function dumpArguments({ id }: Backup, file: string): readonly string[] {
  return ["dump", id, `/${DATABASE}/${file}`];
}

export function bytesMaxOf({ parts }: Backup, file: string): number {
  if (file === FILES.manifest) return MANIFEST_BYTES_MAX;
  return parts.find(({ name }) => name === DATABASE)?.bytes ?? 0;
}

/** Passes the pieces on, and throws `not-loadable` once they exceed `bytes`. */
export async function* atMost(bytes: number, pieces: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  let leftBytes = bytes;
  for await (const piece of pieces) {
    leftBytes -= piece.byteLength;
    if (leftBytes < 0) throw new TrivetError("not-loadable", "The backup is larger than it claims to be.");
    yield piece;
  }
}
