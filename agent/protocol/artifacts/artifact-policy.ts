import type { KeyObject } from "node:crypto";
import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { parseTrustedKey, verifySigned } from "../keys/signature.ts";
import { followSuccessions, isKept, type Trust } from "../keys/succession.ts";
import type { Manifest, OpenArtifact } from "./artifact.ts";

/**
 * The rules for which artifacts a box accepts. The installer enforces them. The agent checks them too, so that it does not move pods for an
 * artifact that the installer would reject.
 */

export interface InstalledRelease extends Pick<Manifest, "version" | "number"> {
  /** The hash of the artifact's file. Null if the release has been removed. See `asRemoved`. */
  readonly sha256: string | null;
  /** The lowest `number` that the agent may downgrade to. It is normally the number of the previously installed release. */
  readonly oldest: number;
  /** True if the agent has installed the release, rather than root. */
  readonly isUnattended?: boolean;
  /** The release's main Debian package, if it has one. */
  readonly package?: { readonly name: string; readonly version: string };
  /** Present if dpkg no longer has `package` in that version: the version that it has instead, or null for none. It is not stored. */
  readonly actual?: string | null;
}

/** The installed releases, by name. */
export type Installed = Readonly<Record<string, InstalledRelease>>;

/** Returns the record to store for a newly installed release. `before` is the record of the release that it replaces. */
export function releaseAfter(
  before: InstalledRelease | undefined,
  { version, number }: Manifest,
  sha256: string,
): InstalledRelease & { readonly sha256: string } {
  const previous = before?.number === number ? before.oldest : (before?.number ?? number);
  return { version, number, sha256, oldest: Math.min(previous, number) };
}

/** Returns the record to keep for a removed release. Without it, removing the software would open the way back to any older release. */
export function asRemoved({ version, number, oldest }: InstalledRelease): InstalledRelease {
  return { version, number, oldest, sha256: null };
}

/** Lists the releases that are on the box, with the versions that they really have. */
export function listPresent(installed: Installed): readonly Pick<Manifest, "name" | "version" | "number">[] {
  return Object.entries(installed).flatMap(([name, { version, number, sha256, actual = version }]) =>
    sha256 === null || actual === null ? [] : [{ name, version: actual, number }],
  );
}

/** Throws `refused` if the artifact is older than `present.oldest`, or if an intermediate release must be installed first. */
export function checkOrder(
  { name, version, number, after }: Manifest,
  present: InstalledRelease | undefined,
): void {
  if (present === undefined) return;
  if (number < present.oldest)
    throw new TrivetError(
      "refused",
      `${name} ${version} is older than the installed ${present.version} and the release before it. To go back that far, build the artifact again, which gives it a newer number.`,
    );
  if (present.number < after)
    throw new TrivetError(
      "refused",
      `${name} ${version} cannot be installed over ${present.version}. First install a release whose number is at least ${after}.`,
    );
}

/** Checks the signatures and the board, and resolves with the id of the signer's key, or with "kept". Rejects with `untrusted` or `refused`. */
export async function checkArtifact(
  { manifest, manifestBytes, signatures }: OpenArtifact,
  { keys, kept }: Trust,
): Promise<string> {
  const keyId = isKept(manifestBytes, kept)
    ? "kept"
    : verifySigned("artifact", manifestBytes, signatures, keys);
  const { compatible } = manifest;
  const names = await boardNames();
  if (compatible.length === 0 || compatible.some((name) => names.includes(name))) return keyId;
  throw new TrivetError(
    "refused",
    `The artifact is for ${compatible.join(" or ")}, but this box is ${names.join(", ")}. To override, set the board name in /${OWN_NAMES}.`,
  );
}

/** Those that a fleet's boxes may have. This agent does not run on armhf, but such boxes keep running 0.1.0, and still report and get apps. */
export const ARCHITECTURES = ["amd64", "arm64", "armhf"];
/** This box's CPU architecture, as Debian names it. */
export const ARCHITECTURE = process.arch.replace("x64", "amd64");

/** An optional file with this box's board names, one per line. It overrides the device tree, and also works on boxes without one. */
const OWN_NAMES = "etc/trivet/board";
const DEVICE_TREE = "proc/device-tree/compatible";

/** Returns the names that this box matches, such as `raspberrypi,4-model-b` and `arm64`. */
async function boardNames(): Promise<readonly string[]> {
  const files = systemFilesAt("");
  const text = (await files.read(OWN_NAMES)) ?? (await files.read(DEVICE_TREE)) ?? "";
  return [...text.split(/[\0\n]/).filter(Boolean), ARCHITECTURE];
}

/** The successions of the keys in the same directory, one on each line. Only the installer writes this file. */
const SUCCESSIONS = "successions.jsonl";

/** Reads the keys in a directory, and follows their stored successions, and then those that are `offered`. */
export async function readTrust(
  directory: string,
  logger: Logger,
  offered: readonly string[] = [],
): Promise<Trust> {
  return followSuccessions(await readKeys(directory, logger), [
    ...(await readSuccessions(directory)),
    ...offered,
  ]);
}

/** Stores the `offered` successions that apply to the keys in a directory. Resolves with true if any of them is new. */
export async function storeSuccessions(
  directory: string,
  logger: Logger,
  offered: readonly string[],
): Promise<boolean> {
  const stored = await readSuccessions(directory);
  const { successions } = await readTrust(
    directory,
    logger,
    offered.filter((each) => !each.includes("\n")),
  );
  const added = successions.filter((each) => !stored.includes(each));
  if (added.length > 0)
    await replaceFileAt(join(directory, SUCCESSIONS), `${[...stored, ...added].join("\n")}\n`, 0o644);
  return added.length > 0;
}

async function readSuccessions(directory: string): Promise<readonly string[]> {
  const text = await unlessMissing(readFile(join(directory, SUCCESSIONS), "utf8"));
  return text?.split("\n").filter(Boolean) ?? [];
}

/**
 * Reads the `*.pem` keys in a directory. A missing directory has no keys. An invalid key file is only logged and skipped, because the
 * artifact that is being installed may contain the fix for that file.
 */
async function readKeys(directory: string, logger: Logger): Promise<readonly KeyObject[]> {
  const names = (await unlessMissing(readdir(directory))) ?? [];
  const paths = names.filter((name) => name.endsWith(".pem")).map((name) => join(directory, name));
  const keys: KeyObject[] = [];
  for (const path of paths) {
    try {
      keys.push(parseTrustedKey(await readFile(path, "utf8"), path));
    } catch (reason) {
      logger.log("error", "Skipping an unreadable trusted key.", { path, reason });
    }
  }
  return keys;
}
