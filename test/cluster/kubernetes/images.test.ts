import "./private-mounts.ts";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, writeFile } from "node:fs/promises";
import { delimiter, dirname, join } from "node:path";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { gzipSync } from "node:zlib";
import { t } from "tap";
import { createHostServer } from "../../../agent/privileged/kubernetes-host/host.ts";
import { CONTAINERD_SOCKET, ctr } from "../../../agent/privileged/kubernetes-host/images.ts";
import { Children } from "../../../agent/privileged/kubernetes-host/supervisor.ts";
import { ARCHITECTURE } from "../../../agent/protocol/artifacts/artifact-policy.ts";
import { IMAGES_DIRECTORY, RUN_DIRECTORY } from "../../../agent/services/kubernetes/box-layout.ts";
import { callHost, openHost } from "../../../agent/services/kubernetes/host-client.ts";
import { HOST_SOCKET, STATE_DIRECTORY } from "../../../agent/services/kubernetes/installation.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { saveImages } from "../../harness/docker-save.ts";
import { pathOf } from "../../harness/programs.ts";
import { testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Tests how the root program imports and shares images, against a real containerd. */

process.env["PATH"] = [dirname(pathOf("containerd")), process.env["PATH"]].join(delimiter);

/** containerd accepts this architecture too. */
const NARROW = ARCHITECTURE === "amd64" ? "386" : "arm";
const CONFIGURATION = `version = 2
root = "${STATE_DIRECTORY}/containerd"
state = "${RUN_DIRECTORY}/containerd/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
[grpc]
address = "${CONTAINERD_SOCKET}"
`;

async function importArchive(name: string, archive: Uint8Array): Promise<void> {
  await writeFile(join(IMAGES_DIRECTORY, `.${name}`), archive);
  await callHost("add-image-archive", name);
}

/** Moves an image as if to another box. */
async function share(name: string): Promise<void> {
  const layout = await buffer(await openHost("export-image", { name, omitted: [] }));
  await ctr(["images", "delete", "--sync", ...(await ctr(["images", "list", "--quiet"]))]);
  await callHost("receive-image", Readable.from([layout]));
}

const listComplete = () => ctr(["images", "check", "--quiet"]);

t.before(async () => {
  for (const path of [IMAGES_DIRECTORY, RUN_DIRECTORY, STATE_DIRECTORY]) await mkdir(path);
  const path = join(RUN_DIRECTORY, "containerd.toml");
  await writeFile(path, CONFIGURATION);
  const [program = "", ...args] = [...KILL_WITH_PARENT, "containerd", "--config", path];
  const containerd = spawn(program, args, { stdio: "ignore" });
  t.teardown(() => containerd.kill() && once(containerd, "exit"));
  await until("containerd listens", DEADLINE_MS, () => ctr(["version"]).catch(() => null));
  const { logger } = testContext();
  const { server } = createHostServer({ supervisor: new Children(logger), logger });
  await once(server.listen(HOST_SOCKET), "listening");
  t.teardown(() => server.close());
});

t.test("an image for several platforms is imported and shared", async (t) => {
  const platforms = { saved: ["riscv64", ARCHITECTURE], unsaved: [NARROW] };
  await importArchive("till.tar", await saveImages(["till:1"], platforms));
  await share("docker.io/library/till:1");
  t.ok((await listComplete()).includes("docker.io/library/till:1"));
});

t.test("a shared image has no blobs of other platforms, which containerd may be deleting", async (t) => {
  const path = join(RUN_DIRECTORY, "menu.tar");
  await writeFile(path, await saveImages(["menu:1"], { saved: ["riscv64", ARCHITECTURE] }));
  await ctr(["images", "import", "--local", "--all-platforms", "--no-unpack", path]);
  const layout = await buffer(
    await openHost("export-image", { name: "docker.io/library/menu:1", omitted: [] }),
  );
  t.strictSame(layout.toString().match(/(?<="image":"menu:1 )\w+/g), [ARCHITECTURE]);
});

t.test("a 32-bit image without an index is imported and shared", async (t) => {
  await importArchive("old.tar", await saveImages(["old:1"], { saved: [NARROW], isLegacy: true }));
  await share("docker.io/library/old:1");
  t.ok((await ctr(["images", "list", "--quiet"])).includes("docker.io/library/old:1"));
});

t.test("an archive for another architecture says so, and replaces nothing", async (t) => {
  await importArchive("till.tar", await saveImages(["till:1"], { saved: [ARCHITECTURE] }));
  const before = await ctr(["images", "list"]);
  const message = `the archive is for riscv64, but this box is ${ARCHITECTURE}`;
  for (const options of [{}, { unsaved: [ARCHITECTURE] }, { isLegacy: true }]) {
    const archive = await saveImages(["till:1"], { ...options, saved: ["riscv64"] });
    await t.rejects(importArchive("till.tar", archive), { message });
    await t.rejects(importArchive("till.tgz", gzipSync(archive)), { message });
  }
  t.strictSame(await ctr(["images", "list"]), before);
});

t.test("containerd reports what is not an archive", async (t) => {
  for (const bytes of [2_000, 100_000]) {
    const junk = Buffer.alloc(bytes, "junk");
    await t.rejects(importArchive("junk.tar", junk), /ctr failed/);
    await t.rejects(callHost("receive-image", Readable.from([junk])), /ctr failed/);
  }
});
