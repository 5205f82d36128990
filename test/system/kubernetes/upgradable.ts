import { rmSync, symlinkSync } from "node:fs";
import { dirname, join } from "node:path";
import { type Box, eventually } from "./shop.ts";

/** These boxes have no systemd, so their root program is the parent of Kubernetes' programs. The pods outlive them all. */
const RESTART_ROOT_PROGRAM = `
(while sleep 0.2; do
  [ -e /run/replace ] || continue
  pkill -KILL -f '[k]ubernetes-host --standalone$'
  pkill -KILL -f '^[^ ]*/(kube[a-z-]*|coredns|containerd) --|/addons[.]mjs --'
  sleep 1
  nice -n 15 "$1" "$3" kubernetes-host --standalone >> /var/log/kubernetes-host.log 2>&1 &
  rm /run/replace
done) &`;

/** Makes the box boot the build with this `trivet.mjs`, and prepares it for `replaceBuild`. */
export function installBuild(box: Box, bundle: string): void {
  const link = join(box.directory, "build");
  rmSync(link, { force: true });
  symlinkSync(dirname(bundle), link);
  box.bundle = join(link, "trivet.mjs");
  box.bootScript = RESTART_ROOT_PROGRAM;
}

/** Changes the build of a running box as its package would: without a reboot, and while its pods go on. */
export async function replaceBuild(box: Box, bundle: string): Promise<void> {
  installBuild(box, bundle);
  await box.run(["touch", "/run/replace"]);
  await eventually("the root program is replaced", () => box.run(["test", "!", "-e", "/run/replace"]));
  await box.restartAgent();
}
