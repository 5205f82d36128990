import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, statSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { Tally } from "../../../agent/privileged/kubernetes-host/volumes/tally.ts";
import { sizeOfTree, TreeCopy } from "../../../agent/privileged/kubernetes-host/volumes/tree-copy.ts";
import { restoreDirectory, runRestic } from "../../../agent/protocol/backups/restic.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needPrograms, pathOf } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("python3", "restic");

/** Prints all that a copy must keep of the tree in the working directory. */
const DESCRIBE = `
  find . ! -type p -printf '%p %y %m %U:%G %n %l %Ts\\n' | LC_ALL=C sort
  find . -type f -exec sha256sum {} + | LC_ALL=C sort`;
/** As if every file had been left alone for long, so that the copy relies on the files' times. */
function settled(bytesMax?: number) {
  return { syncedMs: Number.POSITIVE_INFINITY, tally: new Tally(bytesMax), check: () => undefined };
}

function open(t: Test) {
  const directory = mkdtempSync(join(tmpdir(), "trivet-tree-"));
  const sh = (cwd: string, script: string) =>
    execFileSync("bash", ["-ec", script], { cwd, encoding: "latin1" });
  t.teardown(() => sh(tmpdir(), `rm -rf ${directory}`));
  const source = join(directory, "source");
  const target = join(directory, "target");
  sh(directory, "mkdir source outside; echo secret > outside/file");
  return { source, target, sh, copy: new TreeCopy(source, target) };
}

t.test("a copy follows every kind of change", async (t) => {
  const { source, target, sh, copy } = open(t);
  const changes = {
    "files, links and odd names": `mkdir -p a/b empty; head -c 3000000 /dev/urandom > a/big; echo 1 > a/b/one; ln a/b/one twin
      ln -s ../outside out; ln -s nowhere broken; mkfifo pipe; echo x > $'\\xff\\n'; chmod 4750 a/big; truncate -s 50M holes`,
    "a write in place that resets the time":
      "touch -r a/big time; echo new | dd of=a/big seek=3000 conv=notrunc status=none; touch -r time a/big",
    "a shorter and a longer file": "truncate -s 1500000 a/big; echo more >> a/b/one",
    "a broken hard link": "cp twin t; mv t twin; echo only >> a/b/one",
    "a new hard link": "ln -f a/big twin",
    "entries that change their type":
      "mv a/b c; ln -s ../../outside a/b; rm out; mkdir out; echo own > out/file; rmdir empty; echo 1 > empty",
    "a directory that returns": "rm a/b; mv c a/b; ln -sf other broken; chmod 700 a",
  };
  for (const [name, script] of Object.entries(changes)) {
    // A file's change time has the resolution of the kernel's tick.
    sh(source, `sleep 0.02; ${script}`);
    await copy.update(settled());
    t.equal(sh(target, DESCRIBE), sh(source, DESCRIBE), name);
  }
  t.equal(
    readFileSync(join(source, "../outside/file"), "utf8"),
    "secret\n",
    "nothing is written through a link",
  );
  t.equal(statSync(join(target, "holes")).blocks, 0, "a hole stays a hole");
  const { signal } = new AbortController();
  t.equal(await sizeOfTree(target, signal), await sizeOfTree(source, signal));

  const times = () => sh(target, "find . -type f -links 1 -printf '%p %C@\\n'");
  const before = times();
  await new TreeCopy(source, target).update(settled());
  t.equal(times(), before, "the next backup writes nothing that has not changed");
});

t.test("a pod that keeps swapping a directory for a link gets nothing from outside", async (t) => {
  const { source, target, sh, copy } = open(t);
  sh(source, "mkdir real; for n in $(seq 50) file; do echo own > real/$n; done; ln -s ../outside link");
  const script = `for (;;) for (const name of ["real", "link"]) { fs.renameSync(name, "bait"); fs.renameSync("bait", name); }`;
  const pod = spawn(process.execPath, ["-e", `fs.writeSync(1, "go"); ${script}`], { cwd: source });
  try {
    await once(pod.stdout, "data");
    for (let pass = 0; pass < 100; pass++) {
      await copy.update(settled());
      if (sh(target, "grep -r secret . || true") !== "") t.fail(`pass ${pass} has followed the link`);
    }
  } finally {
    pod.kill();
    await once(pod, "exit");
  }
  await copy.update(settled());
  t.equal(sh(target, DESCRIBE), sh(source, DESCRIBE), "the pass during the pause is exact");
});

t.test("a file that outgrows the room during a pass ends it", async (t) => {
  const { source, target, sh, copy } = open(t);
  // The first check comes after the first step, so one of these files has not been looked at yet.
  sh(source, "touch one other");
  const check = () => void sh(source, "truncate -s 2000000000 one other");
  await t.rejects(copy.update({ ...settled(1e9), check }), {
    code: "no-backup-space",
    message: /needs 2000 MB .* can have 1000 MB/,
  });
  t.equal(sh(target, "find . -size +1M"), "", "none of it was copied");
});

t.test("a tree that is too much work is refused, until the pod has cleaned up", async (t) => {
  const descend = (levels: number, name: string) =>
    `for n in $(seq ${levels}); do mkdir ${name}; cd ${name}; done`;
  const long = "x".repeat(250);
  const trees = {
    "over 128 levels deep": `mkdir -p ${"d/".repeat(1_500)}`,
    "a path of over 3000 bytes": descend(20, long),
    "too many files": `${descend(11, long)}; seq -f %0100g 84000 | xargs touch`,
  };
  for (const [reason, script] of Object.entries(trees)) {
    const { source, target, sh, copy } = open(t);
    const refusal = { code: "backup-failed", message: RegExp(reason) };
    sh(source, script);
    await t.rejects(sizeOfTree(source, new AbortController().signal), refusal, `measuring: ${reason}`);
    await t.rejects(copy.update(settled()), refusal, `copying: ${reason}`);
    sh(source, "rm -r ./*; echo 1 > file");
    await copy.update(settled());
    t.equal(sh(target, DESCRIBE), sh(source, DESCRIBE));
  }
});

t.test("a lease on a file does not hold up a pass", async (t) => {
  const { source, copy } = open(t);
  const F_SETLEASE = 1024;
  const F_WRLCK = 1;
  const script = `$SIG{IO} = "IGNORE"; open F, ">file"; fcntl F, ${F_SETLEASE}, ${F_WRLCK} or die; syswrite STDOUT, "go"; <STDIN>`;
  const pod = spawn("perl", ["-e", script], { cwd: source });
  t.teardown(() => void pod.kill());
  await once(pod.stdout, "data");
  await t.rejects(copy.update(settled()), { code: "backup-failed", message: /holds a lease/ });
});

/** An ACL in the kernel's format that lets the user 1234 read. */
const ACL =
  "bytes.fromhex('02000000 01000600ffffffff 02000400d2040000 04000400ffffffff 10000400ffffffff 20000000ffffffff')";
const ATTRIBUTES = `find . | LC_ALL=C sort | python3 -c "
import os, sys
for path in sys.stdin.read().split():
  print(path, sorted((name, os.getxattr(path, name)) for name in os.listxattr(path)))"`;

t.test("ACLs, extended attributes and holes come back from a backup", async (t) => {
  const { source, target, sh, copy } = open(t);
  const python = (code: string) => sh(source, `python3 -c "import os; ${code}"`);
  sh(source, "mkdir shared; echo 1 > shared/old; echo 2 > file; truncate -s 50M holes");
  python(`os.setxattr('file', 'system.posix_acl_access', ${ACL}); os.setxattr('file', 'user.gone', b'1')`);
  python(
    `os.setxattr('shared', 'system.posix_acl_default', ${ACL}); os.setxattr('file', 'user.tag', b'old')`,
  );
  await copy.update(settled());
  python("os.removexattr('file', 'user.gone'); os.setxattr('file', 'user.tag', bytes([0, 255]))");
  python("os.setxattr('shared', 'user.empty', b'')");
  // Its copy must not inherit the directory's default ACL.
  sh(source, "echo 3 > moved; mv moved shared");
  await copy.update(settled());
  const expected = sh(source, `${DESCRIBE}; ${ATTRIBUTES}`);
  t.match(expected, /posix_acl_access.*user\.tag.*posix_acl_default/s);
  t.equal(sh(target, `${DESCRIBE}; ${ATTRIBUTES}`), expected, "in the copy");

  const cwd = join(target, "..");
  const [port = 0] = await freePorts(1);
  const serve = [pathOf("rclone"), "serve", "restic", join(cwd, "repository"), `--addr=127.0.0.1:${port}`];
  const [program = "", ...args] = [...KILL_WITH_PARENT, ...serve];
  const server = spawn(program, args, { stdio: "ignore" });
  t.teardown(() => void server.kill("SIGKILL"));
  const url = `http://127.0.0.1:${port}/`;
  await until("rclone listens", DEADLINE_MS, () => fetch(url).catch(() => null));
  const access = {
    protocol: "rest",
    url,
    password: "x",
    authorities: null,
    proxy: null,
    bytesPerS: null,
  } as const;
  const options = { directory: join(cwd, "restic"), cwd, signal: AbortSignal.timeout(DEADLINE_MS) };
  for (const command of [["init"], ["backup", "target"]]) await runRestic(access, command, options);
  await restoreDirectory(access, { snapshot: "latest", name: "target", target: join(cwd, "back") }, options);
  const restored = join(cwd, "back", "target");
  t.equal(sh(restored, `${DESCRIBE}; ${ATTRIBUTES}`), expected, "after the restore");
  const canMakeHoles = !sh(cwd, "restic version").startsWith("restic 0.14");
  t.equal(statSync(join(restored, "holes")).blocks < 1_000, canMakeHoles);
});
