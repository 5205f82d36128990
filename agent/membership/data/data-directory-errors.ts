import { access, constants, readdir, realpath, stat } from "node:fs/promises";
import { join } from "node:path";
import { type Directory, systemErrorCode } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** Why an agent does not start with a data directory, and what an operator can do about it. */

/** Makes it where it is missing. Rejects with `data-unreadable`. */
export async function openReadable(path: string): Promise<Directory> {
  try {
    const directory = await NodeDirectory.open(path);
    await access(directory.path, constants.R_OK | constants.W_OK | constants.X_OK);
    // Root would follow the links of that user, and leave files that the real agent cannot open.
    const { uid } = await stat(directory.path);
    if (process.getuid?.() === 0 && uid !== 0)
      throw new TrivetError(
        "data-unreadable",
        `Refusing to run as root: ${path} belongs to user ${uid}. Run the agent as that user (systemctl start trivet), or choose another directory with --data.`,
      );
    return directory;
  } catch (error) {
    throw await toReadable(error, path);
  }
}

/** What an agent makes in its directory: a person may keep other files there. */
const OWN_ENTRY = /^(raft|measure|scratch|((app|state)\.db|snapshot-|(identity|keys|node|peers)\.).*)$/;

/** Rejects with `data-unreadable` if this user may not use one of the files: an agent that another user has run there leaves such. */
export async function requireOwnFiles(path: string): Promise<void> {
  const entries = (await readdir(path)).filter((name) => OWN_ENTRY.test(name));
  const logs = entries.includes("raft") ? await readdir(join(path, "raft")).catch(() => []) : [];
  for (const name of [...entries, ...logs.map((log) => join("raft", log))]) {
    const file = join(path, name);
    await access(file, constants.R_OK | constants.W_OK).catch(async (error: unknown) => {
      throw await toReadable(error, path, file);
    });
  }
}

const UNREADABLE = ["ENOENT", "EACCES", "EPERM", "EROFS", "ENOTDIR", "EEXIST", "ENAMETOOLONG"];

/**
 * As `data-unreadable` what the system refuses; anything else as it is. `file`: what it has refused, if not the directory itself. `flag`
 * chooses another one.
 */
export async function toReadable(
  error: unknown,
  path: string,
  file = path,
  flag = "--data",
): Promise<unknown> {
  const code = systemErrorCode(error);
  if (error instanceof TrivetError || code === undefined || !UNREADABLE.includes(code)) return error;
  const remedy =
    (code === "EACCES" || code === "EPERM" ? await describeOwner(path, file) : null) ??
    "It must be a directory that this user can read and write. Fix its owner and permissions";
  return new TrivetError(
    "data-unreadable",
    `Cannot use the data directory ${path} (${code}). ${remedy}, or choose another directory with ${flag}.`,
    { cause: error },
  );
}

/** Whose the file is, and the command that gives all to this user. Null if that is not what is wrong. */
async function describeOwner(path: string, file: string): Promise<string | null> {
  const [uid, gid] = [process.getuid?.(), process.getgid?.()];
  try {
    const { uid: owner } = await stat(file);
    if (owner === uid) return null;
    const name = owner === 0 ? "root" : `user ${owner}`;
    // systemd keeps the directory of a service behind a link, which chown does not follow.
    return `${file} belongs to ${name}, but this agent runs as user ${uid}. As root, run \`chown -R ${uid}:${gid} ${await realpath(path)}\``;
  } catch (failure) {
    // What is above it may be closed, too.
    if (systemErrorCode(failure) === undefined) throw failure;
    return null;
  }
}

export function foreignRecord(path: string): TrivetError {
  return new TrivetError(
    "identity-mismatch",
    `In ${path}, identity.key and node.json belong to different nodes. Restore the matching key, or empty the directory to start as a new node.`,
  );
}

export function foreignCluster(path: string, known: string, given: string): TrivetError {
  return new TrivetError(
    "cluster-mismatch",
    `The data in ${path} belongs to cluster "${known}", not "${given}". To keep the data, use --cluster ${known} and remove any join token for "${given}". To join "${given}", use an empty directory (--data).`,
  );
}

/**
 * A member that lost its log has forgotten whom it voted for and what it acknowledged: it must never speak under its old
 * id again (design: a member is one incarnation).
 */
export function logLost(path: string, found: string): TrivetError {
  return new TrivetError(
    "log-lost",
    `In ${path}, ${found}, so this node cannot vote safely. Restore the whole directory as it was when the agent last stopped, or empty it to start as a new member.`,
  );
}
