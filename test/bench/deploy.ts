import { writeFile } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import { openScene, QUICKLY } from "../system/apps/scene.ts";
import { BUSYBOX, writeRandomImage } from "../system/kubernetes/images.ts";
import { eventually } from "../system/kubernetes/shop.ts";

/**
 * Measures what a release costs a site of three boxes. The site's router counts the bytes in both directions, with all headers.
 * `TRIVET_IDLE_S` is how long the idle site is watched. It should span several of the uplink's keepalives.
 */
const IDLE_S = Number(process.env["TRIVET_IDLE_S"] ?? 600);
const LAYER_BYTES = 20_000_000;
const MONTH_S = 30 * 86_400;

const cleanups: (() => unknown)[] = [];
try {
  const { office, box, countBytes } = await openScene({ teardown: (each) => void cleanups.unshift(each) }, [
    "shop-1",
    "shop-2",
    "shop-3",
  ]);
  const say = (what: string, figure: string): void => console.log(`| ${what} | ${figure} |`);
  const measureIdle = async (what: string): Promise<void> => {
    await delay(30_000);
    const before = await countBytes();
    await delay(1_000 * IDLE_S);
    say(what, `${((((await countBytes()) - before) * MONTH_S) / IDLE_S / 1e6).toFixed(1)} MB a month`);
  };
  /** The image `data` is only named, because it has no program. */
  const deploy = async (app: string, footer: string, hasData = false): Promise<unknown> => {
    const containers = [
      { name: app, image: BUSYBOX, command: ["sleep", "infinity"], env: [{ name: "FOOTER", value: footer }] },
    ];
    const template = {
      metadata: { labels: { app } },
      spec: { containers, terminationGracePeriodSeconds: 0 },
    };
    const data = { spec: { containers: [{ name: "data", image: "shop.example/data:1" }] } };
    const items = [
      {
        apiVersion: "apps/v1",
        kind: "Deployment",
        metadata: { name: app },
        spec: { selector: { matchLabels: { app } }, template },
      },
      ...(hasData
        ? [{ apiVersion: "v1", kind: "PodTemplate", metadata: { name: "data" }, template: data }]
        : []),
    ];
    await writeFile(office.path(`${app}.json`), JSON.stringify({ apiVersion: "v1", kind: "List", items }));
    return office.run(
      `app deploy ${app}.json`,
      ...(hasData ? ["data.tar"] : []),
      ...(app === "till" ? ["--soak=0s", "--pilots=0421"] : QUICKLY),
    );
  };

  console.log("\n| | |\n|---|---|");
  await measureIdle("an idle site without apps");
  await Promise.all(["till", "a", "b", "c", "d"].map((app) => deploy(app, "first")));
  await measureIdle("an idle site with five apps");

  writeRandomImage(office.path("data.tar"), "shop.example/data:1", LAYER_BYTES);
  let before = await countBytes();
  await deploy("till", "first", true);
  say(
    "a new layer of 20 MB, for three boxes",
    `${(((await countBytes()) - before) / LAYER_BYTES).toFixed(2)} times its size`,
  );

  const startMs = performance.now();
  before = await countBytes();
  const deploying = deploy("till", "second", true);
  const query = "get pods --namespace=till --field-selector=status.phase=Running --output=jsonpath={..value}";
  await eventually("the new pod runs", async () => (await box.kubectl(query)).includes("second"));
  say(
    "a change of YAML, from the command to the running pod",
    `${((performance.now() - startMs) / 1_000).toFixed(1)} s`,
  );
  await deploying;
  say(
    "a change of YAML, with its whole rollout",
    `${(((await countBytes()) - before) / 1_000).toFixed(1)} kB`,
  );
} finally {
  for (const cleanup of cleanups) await cleanup();
}
