import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { AptMirror } from "../update/apt-mirror.ts";
import { baseOf, makeBase } from "./debian-base.ts";

/** Tests the hook that installs security updates, with the real dpkg and apt of a fresh Debian and a signed mirror. */
const HOOK = projectPath("firmware-hooks/patches");

const ENTER = `mount -t tmpfs none "$1"; cd "$1"; mkdir upper work root
mount -t overlay none -o lowerdir="$2",upperdir=upper,workdir=work root
mount --rbind /dev root/dev; mount -t proc none root/proc
cp "$3" root/hook; cp -a "$4" root/mirror
exec chroot root sh -ec "$5"`;

/** `having NAME...` installs the first version of each package. `patch` runs the phases, and prints the exit code and reason of the last. */
const TOOLS = `mkdir /state
having() { for name; do dpkg --install $(ls /mirror/*/"$name"_*.deb | sort -t _ -k 2 | head -n 1) >> /log 2>&1 || true; done; }
phase() { FW_PHASE=$1 FW_KIND=patches FW_STATE_DIR=/state FW_TXN_ID=1 FW_FAILURE=$2 /hook >> /log 2> /errors; }
patch() {
    code=0; phase check && phase install || code=$?
    echo $code $(tail -n 1 /errors)
    case $code in 0 | 4) phase cleanup ;; *) phase cleanup failed ;; esac
}
versions() { echo $(dpkg-query --show --showformat='\${Package}=\${Version} ' "$@"); }
`;

const directory = mkdtempSync(join(tmpdir(), "trivet-mirror-"));
t.teardown(() => rmSync(directory, { recursive: true }));
const mirror = new AptMirror(directory);

/** Publishes version 1 in the ordinary suite, and version 2 as a security update. */
function publishFix(name: string, contents: Parameters<AptMirror["publish"]>[3] = {}, first = {}): void {
  mirror.publish("main", name, 1, first);
  mirror.publish("security", name, 2, contents);
}

/** Runs `script` on a fresh Debian. Resolves with its output lines. */
async function onDebian(t: Test, script: string): Promise<readonly string[]> {
  await makeBase("trixie");
  const whole = `${mirror.useAt("copy:/mirror")}\n${TOOLS}${script}`;
  const operands = [t.testdir(), baseOf("trixie"), HOOK, directory, whole];
  const args = ["--mount", "--net", "--pid", "--fork", "sh", "-ec", ENTER, "sh", ...operands];
  const env = { PATH: "/usr/sbin:/usr/bin:/sbin:/bin" };
  const { stdout, stderr, status } = spawnSync("unshare", args, { encoding: "utf8", env, timeout: 240_000 });
  t.equal(status, 0, status === 0 ? "the script succeeds" : stderr);
  return stdout.trimEnd().split("\n");
}

publishFix("fixed");

t.test("only security updates and what they need are installed, and holds and pins apply", async (t) => {
  for (const name of ["ordinary", "needed"])
    for (const version of [1, 2]) mirror.publish("main", name, version);
  mirror.publish("main", "new", 1);
  publishFix("needy", { control: "Depends: needed (>= 2), new" });
  for (const name of ["held", "pinned", "superseded", "absent"]) publishFix(name);
  mirror.publish("main", "superseded", 3);
  mirror.publish("security", "settled", 1);
  mirror.publish("main", "settled", 2);
  for (const version of [1, 2]) mirror.publish("raspberrypi", "rebuilt", version);
  const said = await onDebian(
    t,
    `names="fixed held needed needy ordinary pinned rebuilt settled superseded"; having $names
    apt-mark hold held >> /log; apt-mark auto fixed >> /log
    printf 'Package: pinned\\nPin: version 1\\nPin-Priority: 1001\\n' > /etc/apt/preferences.d/pinned
    patch; versions $names new; apt-mark showauto fixed needy; dpkg --status absent 2>&1 | grep -o 'not installed'; patch`,
  );
  t.strictSame(said, [
    "0",
    "fixed=2 held=1 needed=2 needy=2 new=1 ordinary=1 pinned=1 rebuilt=2 settled=1 superseded=3",
    "fixed",
    "not installed",
    "0",
  ]);
});

t.test(
  "a box reboots for a kernel, a replaced program that still runs, or a package that asks",
  async (t) => {
    for (const version of [1, 2, 3]) {
      const files = `mkdir boot; echo > boot/vmlinuz-${version}`;
      mirror.publish("raspberrypi", `linux-image-6.${version}.0-rpi`, version, { files });
    }
    const kernel = (minor: number) => ({ control: `Depends: linux-image-6.${minor}.0-rpi` });
    mirror.publish("raspberrypi", "linux-image-rpi", 1, kernel(2));
    mirror.publish("raspberrypi", "linux-image-rpi", 2, kernel(3));
    const program = (name: string) => ({ files: `install -D /bin/sh usr/bin/${name}` });
    for (const name of ["idle", "running"]) publishFix(name, program(name), program(name));
    publishFix("asking", { postinst: "touch /run/reboot-required" });
    const said = await onDebian(
      t,
      `having linux-image-6.1.0-rpi linux-image-6.2.0-rpi linux-image-rpi; apt-mark auto 'linux-image-6.*' >> /log
    patch; echo $(ls /boot)
    having idle; patch
    having running; mkfifo /up /down; running -c 'echo > /up; read line < /down' & cat /up >> /log; patch; echo > /down; wait
    having asking; patch`,
    );
    t.strictSame(said, ["4", "vmlinuz-2 vmlinuz-3", "0", "4", "4"]);
  },
);

t.test("a mirror that is unreachable, forged or incomplete postpones the patches", async (t) => {
  const said = await onDebian(
    t,
    `having fixed; apt-get update >> /log; cp /etc/apt/sources.list /sources
    sed -i 's,copy:/mirror,http://127.0.0.1:1,' /etc/apt/sources.list; patch; cp /sources /etc/apt/sources.list
    cp -a /mirror/security /good; sed -i 's/^Label: .*/Label: Forged/' /mirror/security/InRelease; patch
    cp -a /good/InRelease /mirror/security; rm /mirror/security/fixed_2.deb; patch; versions fixed
    cp -a /good/* /mirror/security; patch; versions fixed`,
  );
  t.match(said, [
    /^21 cannot refresh the package lists: http:.*Network is unreachable/,
    /^21 cannot refresh the package lists: .*security.*manipulated/,
    /^21 cannot download the patches: .* fixed 2/,
    "fixed=1",
    /^0$/,
    "fixed=2",
  ]);
});

t.test("a held lock postpones the patches, before and after the check", async (t) => {
  mirror.publish("main", "slow", 1, { postinst: "echo > /up; read line < /down" });
  const said = await onDebian(
    t,
    `having fixed; mkfifo /up /down; phase check
    having slow & cat /up >> /log; phase install || echo $?; patch; echo > /down; wait; patch; versions fixed`,
  );
  t.strictSame(said, ["21", "21 another program holds dpkg's lock", "0", "fixed=2"]);
});

t.test("an installation that was killed in dpkg finishes without the mirror", async (t) => {
  const killOnce = (name: string) => `[ -e /${name} ] || { touch /${name}; kill -9 $PPID; }`;
  publishFix("cut", {
    control: "Depends: fixed (>= 2)",
    postinst: killOnce("configuring"),
    files: `printf '#!/bin/sh\\n%s\\n' '${killOnce("unpacking")}' | install /dev/stdin DEBIAN/preinst`,
  });
  const said = await onDebian(
    t,
    `having cut fixed; phase check; rm -r /mirror
    for attempt in 1 2 3; do phase install || true; dpkg-query --show --showformat='\${db:Status-Status}\\n' cut; done
    versions cut fixed; dpkg --audit`,
  );
  t.strictSame(said, ["half-installed", "half-configured", "installed", "cut=2 fixed=2"]);
});

t.test("a patch that fails is named, and a later one repairs it", async (t) => {
  publishFix("faulty", { postinst: "exit 1" });
  mirror.publish("security", "faulty", 3);
  const said = await onDebian(
    t,
    `having faulty; printf 'Package: faulty\\nPin: version 3\\nPin-Priority: -1\\n' > /etc/apt/preferences.d/later
    patch; patch; rm /etc/apt/preferences.d/later; patch; versions faulty`,
  );
  t.match(said, [
    /^1 apt cannot install the patches: dpkg: error processing package faulty .*exit status 1/,
    /^10 the package faulty is half-configured/,
    /^0$/,
    "faulty=3",
  ]);
});

t.test("a box that cannot be patched says why, and changes nothing", async (t) => {
  publishFix("huge", { control: "Installed-Size: 4000000000" });
  publishFix("hostile", { control: "Conflicts: fixed" });
  const said = await onDebian(
    t,
    `having fixed
    for name in huge hostile; do having $name; patch; dpkg --purge $name >> /log; done
    sed -i /security/d /etc/apt/sources.list; patch
    echo IMAGE_ID=trivet >> /etc/os-release; patch; versions fixed`,
  );
  t.match(said, [
    /^10 not enough disk space in \/usr/,
    /^10 apt cannot install the patches: .*hostile/,
    /^10 apt has no source of security updates/,
    /^10 this box runs Trivet's image/,
    "fixed=1",
  ]);
});
