import { t } from "tap";
import { Stuck } from "../../../sim/checks/violation.ts";
import { NOBODY, World } from "../../../sim/model/world.ts";

t.test("World ends a run that loops forever without advancing time", async (t) => {
  const world = new World();
  const again = (): void => {
    world.at(0, NOBODY, again);
  };
  world.at(5, NOBODY, again);
  const { kind, error } = await world.run();
  t.equal(kind, "violation");
  t.type(error, Stuck);
  t.match(error, { message: "time stands still at 5 ms" });
});
