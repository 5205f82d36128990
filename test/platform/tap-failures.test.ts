import t from "tap";
import { failuresIn } from "./tap-failures.ts";

const REPORT = `TAP version 14
1..2
# Subtest: good.test.js
    ok 1 - fine
ok 1 - good.test.js # time=1ms

# Subtest: racy.test.js
    # Subtest: a story
        ok 1 - fine
        not ok 2 - the first
        not ok 3 - the second
    not ok 1 - a story
not ok 2 - racy.test.js # time=1ms
`;

t.test("failuresIn() names each failed file with its first failure", async (t) => {
  t.match(failuresIn(`${REPORT}# time=2ms\n`), {
    length: 1,
    0: { path: "racy.test.js", firstFailure: /^ +not ok 2 - the first/ },
  });
  t.strictSame(failuresIn(REPORT), [], "an incomplete report allows no retry");
});
