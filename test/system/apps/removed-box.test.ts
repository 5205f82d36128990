import { t } from "tap";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import { OFFICE } from "../network/nat.ts";
import { deployPostgres, untilReady, writePostgresImage } from "./postgres.ts";
import { atSite, openScene } from "./scene.ts";

t.test("a box that is only cut off does not write beside its restored volume for good", async (t) => {
  const { shop, office } = await openScene(t, ["shop-1", "shop-2", "shop-3"]);
  const [one, two] = shop.boxes as [Box, Box];
  const step = stepsOf(t);
  const desk = atSite(t, office);
  writePostgresImage(office.path("postgres.tar"));
  await deployPostgres(office, "books", { kind: "Deployment", box: "shop-2", scale: 1 });
  await untilReady(one, "books");
  await desk("backup create");
  const runsPostgres = async () => (await two.run(["ps", "-eo", "comm"])).includes("postgres");

  await step("it is not removed while its kernel responds", async (t) => {
    const cuts = [0, 2].flatMap((other) => [[1, other] as const, [other, 1] as const]);
    // A box that reaches the broker counts as running for minutes, which `cluster/remote/diverged` tests.
    await two.run(["ip", "route", "delete", OFFICE]);
    await shop.network.setFaults({ cuts });
    await eventually("the removal is refused", () =>
      one.trivet("node", "remove", "shop-2").then(
        () => true,
        (error: Error) => /a machine responds at its address/.test(error.message),
      ),
    );
    t.match(await one.trivet("node", "list"), "shop-2");
    t.ok(await runsPostgres(), "a Deployment's pod survives without a quorum");
  });

  await step("on its return, it stops its pods, and the site reports its copy", async () => {
    two.setCable("down");
    await shop.network.setFaults({});
    await eventually("it is removed", () => one.trivet("node", "remove", "shop-2"), 180_000);
    await untilReady(one, "books", (box) => box !== "shop-2");
    two.setCable("up");
    await eventually("its pods have stopped", async () => !(await runsPostgres()), 180_000);
    await office.until(
      "fleet status 0421",
      /The removed box \w+ is running, and keeps a copy of books\/data/,
    );
  });
});
