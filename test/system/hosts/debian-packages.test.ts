import { spawnSync } from "node:child_process";
import { type Test, t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { baseOf, makeBase } from "./debian-base.ts";

/** Tests the hook that installs Debian packages, with the real dpkg and apt of a fresh Debian that cannot reach a mirror. */
const HOOK = projectPath("firmware-hooks/debian-packages");

const ENTER = `mount -t tmpfs none "$1"; cd "$1"; mkdir upper work root
mount -t overlay none -o lowerdir="$2",upperdir=upper,workdir=work root
mount --rbind /dev root/dev; mount -t proc none root/proc
cp "$3" root/hook
exec chroot root sh -ec "$4"`;

/** `package NAME VERSION [POSTINST [CONTROL-LINE [COMMAND]]]` has four conffiles; COMMAND changes its tree. `update DEB...` runs the phases, and prints the result. */
const TOOLS = `cd /root
package() {
    rm -rf tree; mkdir -p tree/DEBIAN tree/etc/$1
    printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a till\\n%s\\n' $1 $2 "$4" > tree/DEBIAN/control
    printf '#!/bin/sh\\n%s\\n' "$3" > tree/DEBIAN/postinst; chmod 755 tree/DEBIAN/postinst
    for file in edited deleted linked untouched; do echo "default $2" > tree/etc/$1/$file; echo /etc/$1/$file >> tree/DEBIAN/conffiles; done
    (cd tree; eval "$5")
    dpkg-deb --build tree $1-$2.deb > /dev/null
}
phase() { FW_PHASE=$1 FW_KIND=packages FW_MAY_DOWNGRADE=1 FW_FILE=/files/first FW_STATE_DIR=/state FW_TXN_ID=1 FW_ATTEMPT=1 FW_FAILURE= /hook >> /log 2> /errors; }
update() {
    rm -rf /files; mkdir -p /files /state; cp "$@" /files
    if ! phase check; then echo "rejected: $(tail -n 1 /errors)"
    elif phase install; then echo installed
    elif phase rollback; then echo rolled back
    else echo "broken: $(cat /errors)"; fi
    phase cleanup
}
state() { dpkg-query --show --showformat='\${Package} \${Version} \${db:Status-Status}\\n' "$@"; }
by_hand() { dpkg --install "$@" >> /log 2>&1 || true; }
`;

/** Runs `script` on a fresh Debian. Resolves with its output lines. */
async function onDebian(t: Test, script: string): Promise<readonly string[]> {
  await makeBase("trixie");
  const args = [
    "--mount",
    "--net",
    "sh",
    "-ec",
    ENTER,
    "sh",
    t.testdir(),
    baseOf("trixie"),
    HOOK,
    TOOLS + script,
  ];
  const env = { PATH: "/usr/sbin:/usr/bin:/sbin:/bin" };
  const { stdout, stderr, status } = spawnSync("unshare", args, { encoding: "utf8", env, timeout: 240_000 });
  t.equal(status, 0, status === 0 ? "the script succeeds" : stderr);
  return stdout.trimEnd().split("\n");
}

t.test("a rollback also preserves deleted, linked and corrupted conffiles", async (t) => {
  const said = await onDebian(
    t,
    `package till 1; by_hand till-1.deb
    echo "default 3" > /etc/till/edited; chmod 600 /etc/till/edited; rm /etc/till/deleted
    echo elsewhere > /etc/shop; ln -sf /etc/shop /etc/till/linked
    show() { (cd /etc/till; echo $(ls | grep -v dpkg-): $(cat edited untouched linked) $(stat -c %a edited) $(readlink linked)); }
    package till 2 'echo spoiled >> /etc/till/edited; exit 1'; update till-2.deb; show
    # This one ships exactly what the box has.
    package till 3 'exit 1'; update till-3.deb; show; wc -l < /etc/till/edited
    package till 4; update till-4.deb; show`,
  );
  const kept = (version: number) =>
    `edited linked untouched: default 3 default ${version} elsewhere 600 /etc/shop`;
  t.strictSame(said, ["rolled back", kept(1), "rolled back", kept(1), "1", "installed", kept(4)]);
});

t.test("the update after a rollback keeps an edited conffile", async (t) => {
  const said = await onDebian(
    t,
    `package till 1; by_hand till-1.deb; echo mine > /etc/till/edited
    package till 2 'exit 1'; update till-2.deb
    package till 3; update till-3.deb; cat /etc/till/edited`,
  );
  t.strictSame(said, ["rolled back", "installed", "mine"]);
});

t.test("an update finishes the work of an interrupted dpkg", async (t) => {
  const said = await onDebian(
    t,
    `package other 1 '[ -e /once ] || { touch /once; kill -9 $PPID; }'; by_hand other-1.deb
    apt-get check 2>&1 | grep -o "dpkg was interrupted"
    package till 1; update till-1.deb; state other till`,
  );
  t.strictSame(said, ["dpkg was interrupted", "installed", "other 1 installed", "till 1 installed"]);
});

t.test("a package that stays broken is named, and an update can replace it", async (t) => {
  const [rejected, ...rest] = await onDebian(
    t,
    `package other 1 'exit 1'; by_hand other-1.deb; echo mine > /etc/other/edited
    package till 1; update till-1.deb
    package other 2 'exit 1'; update other-2.deb; state other
    package other 3; update other-3.deb till-1.deb; cat /etc/other/edited`,
  );
  t.match(rejected, /^rejected: the package other is half-configured/);
  t.strictSame(rest, ["rolled back", "other 1 half-configured", "installed", "mine"]);
});

t.test("a rollback restores the files that another package has taken over", async (t) => {
  const said = await onDebian(
    t,
    `package till 1 '' '' 'echo old > moved'; by_hand till-1.deb
    package split 1 'exit 1' 'Replaces: absent, till (<< 2)' 'echo new > moved'
    update split-1.deb; cat /moved
    package till 2; update split-1.deb till-2.deb; cat /moved; dpkg --search /moved`,
  );
  t.strictSame(said, ["rolled back", "old", "rolled back", "old", "till: /moved"]);
});

t.test("a version whose removal scripts fail is rolled back, too", async (t) => {
  const said = await onDebian(
    t,
    `package till 1; by_hand till-1.deb
    failing='cp DEBIAN/postinst DEBIAN/prerm; cp DEBIAN/postinst DEBIAN/postrm'
    package till 2 'exit 1' '' "$failing"; update till-2.deb; state till
    package other 1 'exit 1' '' "$failing"; update other-1.deb
    package till 3; update till-3.deb`,
  );
  t.strictSame(said, ["rolled back", "till 1 installed", "rolled back", "installed"]);
});

t.test("without a mirror, Recommends are left out and a missing dependency is named", async (t) => {
  const said = await onDebian(
    t,
    `package till 1 '' 'Recommends: hello'; update till-1.deb
    package till 2 '' 'Depends: hello'; update till-2.deb
    package till 3 '' 'Depends: no-such-package'; update till-3.deb; state till`,
  );
  t.match(said, [
    /^installed$/,
    /^rejected: .*Failed to fetch .*hello/,
    /^rejected: .*no-such-package/,
    "till 1 installed",
  ]);
});

t.test("a dependency is installed although the package lists are missing or stale", async (t) => {
  const said = await onDebian(
    t,
    `rm -r /var/lib/apt/lists/*; echo 'deb [trusted=yes] copy:/mirror ./' > /etc/apt/sources.list
    for version in 1 2; do
        package lib $version; rm -rf /mirror; mkdir /mirror; file=lib-$version.deb; cp $file /mirror
        { dpkg-deb --field $file | grep .; echo "Filename: $file"; stat -c 'Size: %s' $file; echo "SHA256: $(sha256sum $file | head -c 64)"; } > /mirror/Packages
        package till $version '' "Depends: lib (>= $version)"; update till-$version.deb
    done`,
  );
  t.strictSame(said, ["installed", "installed"]);
});
