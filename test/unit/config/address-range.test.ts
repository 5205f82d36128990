import { t } from "tap";
import {
  isHostAddress,
  isOverlapping,
  isPodRange,
  isServiceRange,
} from "../../../agent/core/config/address-range.ts";

t.test("an address must be written as four decimal numbers", async (t) => {
  t.ok(isPodRange("10.42.0.0/16") && isServiceRange("10.42.0.0/16") && isHostAddress("10.42.0.1/16"));
  for (const start of [
    "012.42.0.",
    "10.042.0.",
    "0xa.42.0.",
    "10.42.",
    "10.",
    " 10.42.0.",
    "::ffff:10.42.0.",
  ]) {
    t.notOk(isPodRange(`${start}0/16`) || isServiceRange(`${start}0/16`), `${start}0/16`);
    t.notOk(isHostAddress(`${start}1/16`), `${start}1/16`);
  }
  for (const end of ["", "/", "/016", "/33", "/8/16", "/16\n"])
    t.notOk(isHostAddress(`10.42.0.1${end}`), JSON.stringify(end));
});

t.test("isHostAddress() is false for a network's first and last address", async (t) => {
  t.same(
    [0, 1, 10, 127, 128, 254, 255].filter((last) => isHostAddress(`192.168.1.${last}/25`)),
    [1, 10, 254],
  );
});

t.test("isOverlapping() compares ranges and single addresses, in either order", async (t) => {
  const cases = {
    "10.0.0.0/8": true,
    "10.42.7.0/24": true,
    "10.42.255.255": true,
    "10.43.0.0/16": false,
    "10.41.255.255": false,
  };
  for (const [other, expected] of Object.entries(cases))
    t.same(
      [isOverlapping("10.42.0.0/16", other), isOverlapping(other, "10.42.0.0/16")],
      [expected, expected],
      other,
    );
});
