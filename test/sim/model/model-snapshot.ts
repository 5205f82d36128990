import { createHash } from "node:crypto";
import {
  SNAPSHOT_FILES,
  type SnapshotFileName,
  type SnapshotManifest,
} from "../../../agent/core/store/data/snapshot.ts";
import type { LogPosition, StoredConfiguration } from "../../../agent/core/store/data/types.ts";

/** The bytes of both files, and their manifest. */
export interface ModelImages {
  readonly manifest: SnapshotManifest;
  readonly images: Readonly<Record<SnapshotFileName, Buffer>>;
}

/** Pads the files to `bytesMin`, because a snapshot with a single chunk would test little. */
export function imagesOf(
  contents: Readonly<Record<SnapshotFileName, unknown>>,
  options: {
    readonly position: LogPosition;
    readonly configuration: StoredConfiguration | null;
    readonly terms: readonly LogPosition[];
    readonly bytesMin: number;
  },
): ModelImages {
  const { position, configuration, terms, bytesMin } = options;
  const imageOf = (content: unknown) => Buffer.from(JSON.stringify(content).padEnd(bytesMin));
  const images = { "app.db": imageOf(contents["app.db"]), "state.db": imageOf(contents["state.db"]) };
  const files = SNAPSHOT_FILES.map((name) => ({
    name,
    bytes: images[name].length,
    sha256: sha256(images[name]),
  }));
  return { manifest: { position, configuration, terms, files }, images };
}

export function sha256(bytes: Uint8Array): string {
  return createHash("sha256").update(bytes).digest("hex");
}
