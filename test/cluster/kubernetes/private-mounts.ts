import { needRoot } from "../../harness/programs.ts";

/**
 * Import this first. It starts the test file again in a mount namespace, in which the fixed paths of a box are empty, and belong to this
 * test alone.
 */

const MOUNT = 'for path in /run /var/lib /sys/fs/cgroup; do mount -t tmpfs none $path; done; exec "$@"';

needRoot();
if (process.env["TEST_HAS_PRIVATE_MOUNTS"] === undefined) {
  const node = [
    process.execPath,
    `--import=${import.meta.resolve("../../run/preload.ts")}`,
    ...process.execArgv,
  ];
  const command = ["unshare", "--mount", "sh", "-ec", MOUNT, "sh", ...node, ...process.argv.slice(1)];
  process.execve?.("/usr/bin/unshare", command, { ...process.env, TEST_HAS_PRIVATE_MOUNTS: "1" });
}
