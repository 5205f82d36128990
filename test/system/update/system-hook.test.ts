import { spawnSync } from "node:child_process";
import { join } from "node:path";
import { t } from "tap";
import { needRoot } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";

/** Makes this mount namespace look like a flashed box that has run Kubernetes 1.34, and runs the hook $1. */
const ON_FLASHED_BOX = `mount --bind os-release /etc/os-release
mount -t tmpfs box /var/lib
mkdir -p /var/lib/dpkg /var/lib/trivet-kubernetes/containerd
printf 'Package: %s\\nStatus: install ok installed\\nVersion: %s\\nArchitecture: all\\n\\n' trivet 1 trivet-kubernetes 1.34.3+1 > /var/lib/dpkg/status
"$1"`;

t.test("root cannot skip a minor version of Kubernetes by installing a system", async (t) => {
  needRoot();
  const check = (version: string) => {
    const cwd = t.testdir({
      "os-release": "IMAGE_ID=trivet\nIMAGE_VERSION=4\n",
      "root_5.gz": "",
      [`trivet-kubernetes_${version}+1_arm64.control`]: "",
    });
    const env = {
      ...process.env,
      FW_PHASE: "check",
      FW_KIND: "system",
      FW_VERSION: "1+5",
      FW_NUMBER: "5",
      FW_MAY_DOWNGRADE: "1",
      FW_FILE: join(cwd, "root_5.gz"),
      FW_STATE_DIR: cwd,
      FW_TXN_ID: "1",
    };
    const args = ["--mount", "sh", "-ec", ON_FLASHED_BOX, "box", projectPath("firmware-hooks/system")];
    return spawnSync("unshare", args, { cwd, env, encoding: "utf8" });
  };
  t.match(check("1.35.2"), { status: 0 });
  t.match(check("1.36.0"), { status: 10, stderr: /from 1\.34 to 1\.35 first/ });
});
