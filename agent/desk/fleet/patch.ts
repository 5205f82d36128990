import { existsSync } from "node:fs";
import type { Output } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type Manifest, PATCHES } from "../../protocol/artifacts/artifact.ts";
import type { FleetDocument } from "../../protocol/documents/fleet-document.ts";
import { build, rollOutArtifacts, type UpdateRequest } from "./install.ts";
import { entriesOf, parseRollout } from "./rollout/rollout.ts";

/** Each patch rollout replaces the file of the last, so that a timer does not fill the fleet's directory. */
const ROLLOUT_FILE = `${PATCHES}.rollout`;

export interface PatchRequest extends UpdateRequest {
  readonly isRetry: boolean;
}

/** Rolls out a new `patches` artifact. Rejects with `conflict` after a failed run, unless this is a retry. */
export function patch(request: PatchRequest): Promise<Output> {
  return rollOutArtifacts(request, {
    artifacts: (directory) =>
      build(request.artifactKeyFile, [{ description: describePatches(new Date()), files: [] }], directory),
    file: ROLLOUT_FILE,
    ...(!request.isRetry && { assertReady: assertLastPassed }),
  });
}

function describePatches(now: Date): Omit<Manifest, "files"> {
  return {
    name: PATCHES,
    // Such as 2027-01-04.093000, in UTC.
    version: now.toISOString().slice(0, 19).replace("T", ".").replaceAll(":", ""),
    kind: PATCHES,
    number: Math.floor(now.getTime() / 1_000),
    after: 0,
    // Only the installation shows whether the box must reboot.
    drain: true,
    compatible: [],
  };
}

/**
 * A box that a patch has broken stays broken, and does not hold that against the next update. A timer's next run would therefore pass at the
 * pilots, and take the same patch to all sites.
 */
function assertLastPassed(published: FleetDocument): void {
  const last = existsSync(ROLLOUT_FILE) ? parseRollout(readTextFile(ROLLOUT_FILE)) : null;
  const [tried] = last?.software[PATCHES] ?? [];
  if (tried === undefined) return;
  // Another desk may have rolled out later patches.
  if (entriesOf(published, PATCHES).some(({ entry }) => (entry?.version ?? "") >= tried)) return;
  throw new TrivetError(
    "conflict",
    `The rollout of ${PATCHES} ${tried} has failed or was undone, and a new one could spread the same fault. Nothing was published.\nOnce you have removed the cause, run this command with --retry.`,
  );
}
