import { createHash } from "node:crypto";
import { mkdir, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { load } from "js-yaml";
import { type Test, t } from "tap";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { readTree } from "../../harness/read-tree.ts";
import { makeReleaseKey, RELEASE_KEY } from "../../harness/release-key.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

const SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 desk\n";
const RELEASE = [
  "install.sh",
  "trivet-0.1.0.tgz",
  "trivet_0.1.0_all.deb",
  "trivet-node_26.15.1+0.1.0_arm64.deb",
  ...["amd64", "arm64"].map((arch) => `trivet-kubernetes_1.34.3+0.1.0_${arch}.deb`),
];
const contentOf = (name: string): string => (name === "install.sh" ? `key='${RELEASE_KEY.publicKey}'` : name);
const checksums = (names: readonly string[]): string =>
  names.map((name) => `${createHash("sha256").update(contentOf(name)).digest("hex")}  ${name}\n`).join("");

/** A fleet's directory with two sites, a release, and the boot partitions of several images. */
async function openDesk(t: Test) {
  const cwd = t.testdir({
    ".ssh": { "id_ed25519.pub": SSH_KEY, id_ed25519: "-----BEGIN OPENSSH PRIVATE KEY-----\nsecret\n" },
    release: {
      ...Object.fromEntries(RELEASE.map((name) => [name, contentOf(name)])),
      SHA256SUMS: checksums(RELEASE),
      "SHA256SUMS.sig": RELEASE_KEY.sign(checksums(RELEASE)),
    },
    TRIVET: { trivet: { "README.txt": "" } },
    bootfs: { "cmdline.txt": "rootwait\n", "meta-data": "instance_id: pi\n", "user-data": "#cloud-config\n" },
    old: { "cmdline.txt": "rootwait\n" },
    armhf: { "cmdline.txt": "rootwait\n", "meta-data": "", "kernel7.img": "" },
    CIDATA: {},
  });
  const trivet = (line: string, input?: string) =>
    runTrivet(line.split(" "), { cwd, env: { HOME: cwd }, ...(input && { input }) });
  await trivet("fleet init shop --broker mqtts://office.example");
  await trivet("site create 0421 0007");
  return {
    trivet,
    read: (name: string) => readFile(join(cwd, name), "utf8"),
    list: (name: string) => readdir(join(cwd, name)),
    remove: (name: string) => rm(join(cwd, name), { recursive: true }),
    async write(name: string, text: string | Buffer): Promise<void> {
      await mkdir(dirname(join(cwd, name)), { recursive: true });
      await writeFile(join(cwd, name), text);
    },
    async assertRefused(
      cases: readonly (readonly [line: string, stderr: RegExp, input?: string])[],
    ): Promise<void> {
      const before = await readTree(cwd);
      for (const [line, stderr, input] of cases)
        t.match(await trivet(`card ${line}`, input), { code: 2, stderr }, line);
      t.strictSame(await readTree(cwd), before, "nothing has changed");
    },
  };
}

t.test("card refuses bad input, and changes nothing", async (t) => {
  const { assertRefused, write } = await openDesk(t);
  await write("own/SHA256SUMS", checksums(RELEASE.filter((name) => !name.includes("kubernetes"))));
  await write("bare/SHA256SUMS", checksums(RELEASE.filter((name) => !name.includes("node"))));
  await write("own/install.sh", "something else");
  await write("CIDATA/vendor-data", "#cloud-config\n");
  const site = "--site 0421";
  await assertRefused([
    [`release ${site}`, /release is not a boot partition/],
    [`nowhere/CIDATA ${site}`, /is not a boot partition/],
    [`old ${site}`, /has no cloud-init/],
    [`armhf ${site}`, /is for 32 bits/],
    [`CIDATA ${site} --wifi Shop`, /does not support --wifi/],
    ["TRIVET", /Pass either --site SITE, or --key FILE/],
    ["TRIVET --site 0412", /no site 0412.*0421/],
    [`TRIVET ${site} --name Till_1`, /--name must be/],
    [`TRIVET ${site} --boxes 0`, /--boxes: found "0", but .* from 1 to 9/],
    [`TRIVET ${site} --ssh-key .ssh/id_ed25519`, /id_ed25519 is not an SSH public key/],
    [`TRIVET ${site} --address 192.168.1.21`, /with a prefix length/],
    [`TRIVET ${site} --address 192.168.1.21/24 --gateway 192.168.2.1`, /another address in the network/],
    [`TRIVET ${site} --address 192.168.1.0/24`, /first or last address/],
    [`TRIVET ${site} --address 192.168.1.255/24`, /first or last address/],
    [`TRIVET ${site} --dns 9.9.9.9`, /--dns needs --address/],
    [`TRIVET ${site} --wifi Shop`, /password of 8 to 63/, "short\n"],
    [`bootfs ${site} --release nowhere`, /nowhere has no SHA256SUMS/],
    [`bootfs ${site} --release bare`, /no trivet-node for arm64/],
    [`bootfs ${site} --release own`, /no trivet-kubernetes for arm64. Pass --no-kubernetes/],
    [`bootfs ${site} --release own --no-kubernetes`, /install.sh is missing, or does not match its checksum/],
    [`CIDATA ${site}`, /has a file vendor-data/],
  ]);
});

t.test("card refuses a release whose signature the box would refuse", async (t) => {
  const { assertRefused, write, remove } = await openDesk(t);
  await write("release/SHA256SUMS.sig", makeReleaseKey().sign(checksums(RELEASE)));
  await assertRefused([
    ["bootfs --site 0421", /SHA256SUMS is not signed with the release key in install.sh/],
  ]);
  await remove("release/SHA256SUMS.sig");
  await assertRefused([["bootfs --site 0421", /SHA256SUMS.sig is missing/]]);
});

t.test("card prepares Raspberry Pi OS, and keeps the user's own cloud-init data", async (t) => {
  const { trivet, read, list } = await openDesk(t);
  const line = "card bootfs --site 0421 --wifi 0815 --country AT --address 10.0.0.5/24 --gateway 10.0.0.1";
  for (const _ of ["first", "again"])
    t.match(await trivet(line, "12345678\n"), { code: 0, stdout: /at site 0421, with 1 SSH key\./ });
  t.equal(await read("bootfs/cmdline.txt"), "rootwait cgroup_enable=memory cfg80211.ieee80211_regdom=AT\n");
  t.equal(await read("bootfs/user-data"), "#cloud-config\n");
  t.equal(await read("bootfs/trivet/authorized_keys"), SSH_KEY);
  t.equal(await read("bootfs/trivet/trivet-key"), await read("secrets/0421.cluster-key"));
  t.match(load(await read("bootfs/trivet/trivet.yaml")), { name: /^box-\w{6}$/, cluster: /^0421$/ });
  t.strictSame(
    await list("bootfs/trivet/packages"),
    [...RELEASE.filter((name) => !/amd64|tgz/.test(name)), "SHA256SUMS", "SHA256SUMS.sig"].sort(),
  );
  t.strictSame(fieldsOf(load(await read("bootfs/network-config"))).network.wifis.wlan0, {
    addresses: ["10.0.0.5/24"],
    routes: [{ to: "default", via: "10.0.0.1" }],
    nameservers: { addresses: ["10.0.0.1"] },
    optional: true,
    "regulatory-domain": "AT",
    "access-points": { "0815": { password: "12345678" } },
  });
});

t.test("card makes an empty CIDATA drive a seed for cloud-init, also without a fleet", async (t) => {
  const { trivet, list } = await openDesk(t);
  t.match(await trivet("card CIDATA --key secrets/0007.cluster-key --ssh-key none"), {
    code: 0,
    stdout: /with 0 SSH keys/,
  });
  t.strictSame(await list("CIDATA"), ["meta-data", "trivet", "user-data", "vendor-data"]);
  t.strictSame(await list("CIDATA/trivet"), [
    "authorized_keys",
    "card.json",
    "packages",
    "status.txt",
    "trivet-key",
    "trivet.yaml",
  ]);
});

t.test("a card stays with its site, and a used one gets only what the flags name", async (t) => {
  const { trivet, list, remove, write, assertRefused } = await openDesk(t);
  await trivet("card TRIVET --site 0421 --name till-1");
  await assertRefused([["TRIVET --site 0007", /belongs to site 0421. To reuse it, flash it again/]]);
  const kept = ["README.txt", "card.json", "status.txt"];
  for (const name of await list("TRIVET/trivet"))
    if (!kept.includes(name)) await remove(`TRIVET/trivet/${name}`);
  await assertRefused([
    ["TRIVET --key secrets/0007.cluster-key", /belongs to site 0421/],
    ["TRIVET --site 0421 --name till-2", /has already booted under another name/],
  ]);
  // The site has changed its cluster key since.
  await write("secrets/0421.cluster-key", "0".repeat(64));
  t.match(await trivet("card TRIVET --site 0421 --apn internet"), { code: 0, stdout: /for till-1 / });
  t.strictSame(await list("TRIVET/trivet"), [...kept, "network.yaml"].sort());
});

t.test("a card creates a cluster alone only if its site has a single box", async (t) => {
  const { trivet, read, list, remove } = await openDesk(t);
  await trivet("site create 0001 --boxes 1");
  await trivet("site rekey 0001");
  for (const [flags, boxes, stdout] of [
    ["--site 0421", 3, /waits until 3 new boxes are on/],
    ["--key secrets/0007.cluster-key", 3, /waits until 3/],
    ["--site 0001", 1, /creates one alone/],
    ["--site 0001 --boxes 3", 3, /waits until 3/],
  ] as const) {
    for (const name of await list("TRIVET/trivet"))
      if (name !== "README.txt") await remove(`TRIVET/trivet/${name}`);
    t.match(await trivet(`card TRIVET ${flags}`), { code: 0, stdout });
    t.match(load(await read("TRIVET/trivet/trivet.yaml")), { "bootstrap-expect": boxes }, flags);
  }
});

t.test("a card that was written only in part does not give its secrets to another cluster", async (t) => {
  const { trivet, write, assertRefused } = await openDesk(t);
  await write("TRIVET/trivet/trivet.yaml/obstacle", "");
  t.match(await trivet("card TRIVET --site 0421"), { code: 1, stderr: /Cannot write/ });
  await assertRefused([["TRIVET --key secrets/0007.cluster-key", /belongs to site 0421/]]);
  await write("TRIVET/trivet/card.json", "");
  await assertRefused([["TRIVET --site 0007", /belongs to another cluster/]]);
});

t.test("a used card keeps the packages that its box has not installed yet", async (t) => {
  const { trivet, list, remove } = await openDesk(t);
  await trivet("card bootfs --site 0421 --no-kubernetes");
  await remove("bootfs/trivet/trivet-key");
  const before = await list("bootfs/trivet/packages");
  t.match(await trivet("card bootfs --site 0421 --address 10.0.0.5/24 --gateway 10.0.0.1"), { code: 0 });
  t.strictSame(await list("bootfs/trivet/packages"), before);
});
