import { access, constants, readdir, realpath, stat } from "node:fs/promises";
import { join } from "node:path";
import { type Directory, systemErrorCode } from "../../../platform/files/directory.ts";
import { NodeDirectory } from "../../../platform/files/node-directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";

/** Errors that prevent an agent from starting with a data directory, each with advice for the operator. */

/** Opens the directory, and creates it if it is missing. Rejects with `cannot-start`. */
export async function openReadable(path: string): Promise<Directory> {
  try {
    const directory = await NodeDirectory.open(path);
    await access(directory.path, constants.R_OK | constants.W_OK | constants.X_OK);
    // Refuse to run as root in another user's directory: root would follow that user's symlinks, and create files the user cannot open.
    const { uid } = await stat(directory.path);
    if (process.getuid?.() === 0 && uid !== 0)
      throw new TrivetError(
        "cannot-start",
        `Refusing to run as root: ${path} belongs to user ${uid}. Run the agent as that user (systemctl start trivet), or choose another directory with --data.`,
      );
    return directory;
  } catch (error) {
    throw await toReadable(error, path);
  }
}

/** Matches the entries that the agent creates. Users may keep other files in the same directory. */
const OWN_ENTRY = /^(raft|measure|scratch|((app|state)\.db|snapshot-|(identity|keys|node|peers)\.).*)$/;

/** Rejects with `cannot-start` if this user cannot access one of the agent's files, such as after a run as another user. */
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
 * Converts a file access error to `cannot-start`, and returns other errors unchanged. `file` is the path that failed, and `flag` is the
 * command-line flag that selects another directory.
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
    "cannot-start",
    `Cannot use the data directory ${path} (${code}). ${remedy}, or choose another directory with ${flag}.`,
    { cause: error },
  );
}

/** Names the file's owner and the `chown` command that fixes the problem. Returns null if ownership is not the problem. */
async function describeOwner(path: string, file: string): Promise<string | null> {
  const uid = process.getuid?.();
  const gid = process.getgid?.();
  try {
    const { uid: owner } = await stat(file);
    if (owner === uid) return null;
    const name = owner === 0 ? "root" : `user ${owner}`;
    // Print the real path, because systemd puts a service's directory behind a symlink, which chown does not follow.
    return `${file} belongs to ${name}, but this agent runs as user ${uid}. As root, run \`chown -R ${uid}:${gid} ${await realpath(path)}\``;
  } catch (failure) {
    // The owner cannot be determined, for example because the parent directory is inaccessible too.
    if (systemErrorCode(failure) === undefined) throw failure;
    return null;
  }
}

export function foreignCluster(path: string, known: string, given: string): TrivetError {
  return new TrivetError(
    "cannot-start",
    `The data in ${path} belongs to cluster "${known}", not "${given}". To keep the data, use --cluster ${known} and remove any join token for "${given}". To join "${given}", use an empty directory (--data).`,
  );
}

/** Builds the error for a lost log. The member has forgotten its votes and acknowledgements, so it must never use its old ID again. */
export function logLost(path: string, found: string): TrivetError {
  return new TrivetError(
    "log-lost",
    `In ${path}, ${found}, so this node cannot vote safely. Restore the whole directory as it was when the agent last stopped, or empty it to start as a new member.`,
  );
}
