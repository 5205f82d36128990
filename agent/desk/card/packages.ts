import { verify } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { mkdir, readdir, readFile, rm, stat, statfs, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { hashFile } from "../../protocol/artifacts/artifact.ts";

/** The space that the card's other files may need. */
const SPARE_BYTES = 1024 * 1024;
const CHECKSUMS = "SHA256SUMS";
const SIGNATURE = "SHA256SUMS.sig";
const PUBLIC_KEY = /-----BEGIN PUBLIC KEY-----[^-]+-----END PUBLIC KEY-----/;

export interface PackageOptions {
  /** Has the files of a release. */
  readonly directory: string;
  readonly hasKubernetes: boolean;
}

/** The files of a release that a card needs, verified against its signed `SHA256SUMS`. */
export interface Packages {
  readonly directory: string;
  readonly names: readonly string[];
}

/**
 * Finds `install.sh`, the signed checksums, and the Debian packages for `arch`, or for all architectures if that is null. Rejects with a
 * `UsageError`.
 */
export async function findPackages(
  { directory, hasKubernetes }: PackageOptions,
  arch: string | null,
): Promise<Packages> {
  const list = join(directory, CHECKSUMS);
  if (!existsSync(list))
    throw new UsageError(
      `This image lacks Trivet, and ${directory} has no SHA256SUMS. Pass the directory of a release with --release`,
    );
  const wanted = ["trivet", "trivet-node", ...(hasKubernetes ? ["trivet-kubernetes"] : [])];
  const pattern = new RegExp(
    `^([0-9a-f]{64})  (install\\.sh|(?:${wanted.join("|")})_[\\w.+~-]+_(?:all|${arch ?? "\\w+"})\\.deb)$`,
    "gm",
  );
  const files = [...readTextFile(list).matchAll(pattern)].map(([, sha256 = "", name = ""]) => ({
    name,
    sha256,
  }));
  const names = files.map(({ name }) => name);
  for (const needed of ["install.sh", ...wanted])
    if (!names.some((name) => name.split("_")[0] === needed)) {
      const advice = needed === "trivet-kubernetes" ? ". Pass --no-kubernetes to install only the agent" : "";
      throw new UsageError(
        `The release in ${directory} has no ${needed}${arch === null ? "" : ` for ${arch}`}${advice}`,
      );
    }
  for (const { name, sha256 } of files) {
    const path = join(directory, name);
    if (!existsSync(path) || (await hashFile(path)) !== sha256)
      throw new UsageError(
        `${path} is missing, or does not match its checksum in SHA256SUMS. Download it again`,
      );
  }
  assertSigned(directory);
  return { directory, names: [...names, CHECKSUMS, SIGNATURE] };
}

/** Makes the check that `install.sh` will make on the box, with the key in that script, so that a bad release fails at the desk. */
function assertSigned(directory: string): void {
  const list = join(directory, CHECKSUMS);
  const signature = join(directory, SIGNATURE);
  if (!existsSync(signature))
    throw new UsageError(`${signature} is missing, so a box cannot verify the release. Download it again`);
  const [key] = PUBLIC_KEY.exec(readTextFile(join(directory, "install.sh"))) ?? [];
  if (key === undefined || !verify("sha256", readFileSync(list), key, readFileSync(signature)))
    throw new UsageError(
      `${list} is not signed with the release key in install.sh. Download the release again`,
    );
}

/** Rejects with `no-space` unless the packages fit into `partition`, in place of the directory `to`. */
export async function assertRoom(
  { directory, names }: Packages,
  partition: string,
  to: string,
): Promise<void> {
  const freed = existsSync(to) ? await sizeOf(to, await readdir(to)) : 0;
  const { bavail, bsize } = await statfs(partition);
  const needed = (await sizeOf(directory, names)) + SPARE_BYTES;
  const free = bavail * bsize + freed;
  if (needed <= free) return;
  const [neededMb, freeMb] = [needed, free].map((bytes) => Math.round(bytes / 1e6));
  throw new TrivetError(
    "no-space",
    `The packages need ${neededMb} MB, but ${partition} has only ${freeMb} MB free. Nothing was changed.`,
  );
}

/** Replaces the contents of the directory `to` with the packages. */
export async function copyPackages({ directory, names }: Packages, to: string): Promise<void> {
  await rm(to, { recursive: true, force: true });
  await mkdir(to, { recursive: true });
  for (const name of names)
    await writeFile(join(to, name), await readFile(join(directory, name)), { flush: true });
}

async function sizeOf(directory: string, names: readonly string[]): Promise<number> {
  const files = await Promise.all(names.map((name) => stat(join(directory, name))));
  return files.reduce((sum, { size }) => sum + size, 0);
}
