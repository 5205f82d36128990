import { createHash } from "node:crypto";
import { gzipSync } from "node:zlib";
import { packTar } from "modern-tar";

const MEDIA_TYPES = {
  oci: {
    index: "application/vnd.oci.image.index.v1+json",
    manifest: "application/vnd.oci.image.manifest.v1+json",
    config: "application/vnd.oci.image.config.v1+json",
    layer: "application/vnd.oci.image.layer.v1.tar+gzip",
  },
  docker: {
    index: "application/vnd.docker.distribution.manifest.list.v2+json",
    manifest: "application/vnd.docker.distribution.manifest.v2+json",
    config: "application/vnd.docker.container.image.v1+json",
    layer: "application/vnd.docker.image.rootfs.diff.tar.gzip",
  },
};

interface SaveOptions {
  /** The architectures whose content is in the archive. Its `manifest.json` has only the first. */
  readonly saved: readonly string[];
  /** Those that an image's index names too, but that were never pulled. */
  readonly unsaved?: readonly string[];
  /** Leaves out all indexes, as Docker did before version 25. */
  readonly isLegacy?: boolean;
  readonly format?: keyof typeof MEDIA_TYPES;
}

const digestOf = (body: Uint8Array): string => `sha256:${createHash("sha256").update(body).digest("hex")}`;
const pathOf = ({ digest }: { readonly digest: string }): string => `blobs/${digest.replace(":", "/")}`;
const encode = (json: object): Buffer => Buffer.from(JSON.stringify(json));

/** Packs images as `docker save` does with containerd's image store. Each has the label `image`, with its name and architecture. */
export async function saveImages(names: readonly string[], options: SaveOptions): Promise<Uint8Array> {
  const { saved, unsaved = [], format = "oci", isLegacy = false } = options;
  const types = MEDIA_TYPES[format];
  const files = new Map<string, Uint8Array>();
  const store = (mediaType: string, body: Uint8Array, isSaved = true) => {
    const descriptor = { mediaType, digest: digestOf(body), size: body.length };
    if (isSaved) files.set(pathOf(descriptor), body);
    return descriptor;
  };
  const indexes = [];
  const legacy = [];
  for (const name of names) {
    const manifests = [];
    // BuildKit lists its attestations under the platform unknown/unknown.
    for (const architecture of [...saved, ...unsaved, "unknown"]) {
      const isSaved = !unsaved.includes(architecture);
      const platform = { architecture, os: architecture === "unknown" ? "unknown" : "linux" };
      const image = `${name} ${architecture}`;
      const tar = await pack(new Map([["image", Buffer.from(image)]]));
      const rootfs = { type: "layers", diff_ids: [digestOf(tar)] };
      const config = store(
        types.config,
        encode({ ...platform, config: { Labels: { image } }, rootfs }),
        isSaved,
      );
      const layers = [store(types.layer, gzipSync(tar), isSaved)];
      const manifest = encode({ schemaVersion: 2, mediaType: types.manifest, config, layers });
      manifests.push({ ...store(types.manifest, manifest, isSaved), platform });
      if (architecture === saved[0])
        legacy.push({ Config: pathOf(config), RepoTags: [name], Layers: layers.map(pathOf) });
    }
    const annotations = {
      "io.containerd.image.name": `docker.io/library/${name}`,
      "org.opencontainers.image.ref.name": name.split(":")[1],
    };
    const index = encode({ schemaVersion: 2, mediaType: types.index, manifests });
    indexes.push({ ...store(types.index, index, !isLegacy), annotations });
  }
  files.set("manifest.json", encode(legacy));
  if (isLegacy) return pack(files);
  files.set("index.json", encode({ schemaVersion: 2, manifests: indexes }));
  files.set("oci-layout", encode({ imageLayoutVersion: "1.0.0" }));
  return pack(files);
}

function pack(files: ReadonlyMap<string, Uint8Array>): Promise<Uint8Array> {
  return packTar(Array.from(files, ([name, body]) => ({ header: { name, size: body.length }, body })));
}
