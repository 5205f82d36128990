import { once } from "node:events";
import { chmod } from "node:fs/promises";
import { BUNDLE } from "../harness/bundle.ts";
import { deployScript, openScene } from "../system/apps/scene.ts";

/**
 * Opens a fleet with three faults, for someone who has only the docs and has not read this file. It is a test of the docs, the messages and
 * the pages: each cause must be found from the desk.
 */
const WAIT = "until [ -e /go ]; do sleep 0.2; done";

const cleanups: (() => unknown)[] = [];
const t = { teardown: (each: () => unknown) => void cleanups.unshift(each) };
try {
  const { shop, office, outside, box, boot } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  office.start(t, "fleet collect");
  const trigger = (app: string) =>
    box.kubectl(`--namespace=${app} exec deployment/${app} -- touch /go`).catch(() => "");

  await deployScript(office, "menu", "exec sleep infinity");
  const env = [{ name: "PRICES", valueFrom: { configMapKeyRef: { name: "prices-2027", key: "url" } } }];
  await deployScript(office, "menu", "exec sleep infinity", {
    container: { env },
    flags: ["--timeout=20s"],
  }).catch(() => "");

  const sales = "for n in $(seq 3000); do echo sale $n is paid; done";
  const crash = "echo 'panic: the VAT table has no rate for item 4711' >&2; exit 2";
  await deployScript(office, "till", `${sales}; ${WAIT}; ${crash}`);
  await trigger("till");
  await office.until("app status till", /unhealthy/);
  await box.kubectl("--namespace=till delete pods --all");
  for (const each of shop.boxes) await each.cutPower();
  for (const each of shop.boxes) boot(each);
  await box.untilHealthy(3);

  const container = { resources: { limits: { memory: "24Mi" } } };
  await deployScript(office, "labels", "echo loading the model; sleep 45; exec tail /dev/zero", {
    container,
  });

  await office.write({
    "bin/trivet": `#!/bin/sh\nexec ${process.execPath} ${BUNDLE} "$@"\n`,
    "bin/desk": `#!/bin/sh\ncd ${office.directory}\nPATH=$PWD/bin:${office.options.env?.["PATH"]} exec nsenter --net=${outside.namespace} bash "$@"\n`,
  });
  for (const name of ["trivet", "desk"]) await chmod(office.path(`bin/${name}`), 0o755);
  console.log(
    `The fleet is ready. For a shell at the desk, run ${office.path("bin/desk")}. Press Ctrl-C here to end.`,
  );
  await Promise.race([once(process, "SIGINT"), once(process, "SIGTERM")]);
} finally {
  for (const cleanup of cleanups) await cleanup();
}
