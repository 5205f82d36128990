import { t } from "tap";
import { writeRandomImage } from "../kubernetes/images.ts";
import { eventually } from "../kubernetes/shop.ts";
import { prepareMenu, prepareScene, QUICKLY, seal } from "./scene.ts";

const MENU = 30_081;
const PICTURES = "shop.example/pictures:1";
/** It has no pod, because the image has no program. */
const PICTURES_DEPLOYMENT = {
  apiVersion: "apps/v1",
  kind: "Deployment",
  metadata: { name: "pictures" },
  spec: {
    replicas: 0,
    selector: { matchLabels: { app: "pictures" } },
    template: {
      metadata: { labels: { app: "pictures" } },
      spec: { containers: [{ name: "pictures", image: PICTURES }] },
    },
  },
};
const LAYER_BYTES = 40_000_000;
const BYTES_PER_S = 2_000_000;

t.test("a later site gets the app, despite a stopped registry and a power cut", async (t) => {
  const { office, box, boot, untilAnswer, countBytes } = await prepareScene(t, ["shop-1"], "0007");
  const team = await office.hireTeam("menu");
  await prepareMenu(t, team);
  writeRandomImage(team.path("pictures.tar"), PICTURES, LAYER_BYTES);
  await team.write({
    "secret.yaml": `password: ${await seal(team, "menu", "hunter2")}`,
    "menu/templates/pictures.yaml": JSON.stringify(PICTURES_DEPLOYMENT),
  });
  const flags = ["--values=secret.yaml", "--arch=amd64", ...QUICKLY];
  await team.run("app deploy menu menu.tar pictures.tar", ...flags);

  await office.run("site create 0421");
  await office.reloadBroker();
  await office.server.stopRegistry();
  boot(box, BYTES_PER_S);
  t.comment(await team.until("app status menu", /^0421 +waiting +- -> 1 .*ECONNREFUSED/m));
  await office.server.startRegistry();
  const before = await countBytes();
  const share = async (): Promise<number> => ((await countBytes()) - before) / LAYER_BYTES;
  await eventually("half of the layer has arrived", async () => (await share()) > 0.5);
  await box.cutPower();
  t.ok((await share()) < 1, "the download was interrupted");

  boot(box, BYTES_PER_S);
  await untilAnswer(MENU, "1 hunter2 SEK");
  const total = await share();
  t.comment(`The site has fetched ${total.toFixed(2)} times the layer.`);
  t.ok(total > 1, "the installation has waited for all images");
  t.ok(total < 1.4, "the download has continued where it had stopped");
});
