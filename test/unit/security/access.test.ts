import { t } from "tap";
import { FAILURE_RATE } from "../../../agent/core/api/http/authorizer.ts";
import {
  hashAccessToken,
  includesRole,
  isSameSecret,
  newAccessToken,
  parseAuthorization,
  parseTokenName,
  type Role,
} from "../../../agent/core/security/access-tokens.ts";
import { ipBytes } from "../../../agent/core/tls/sign-certificate.ts";
import { RateLimiter } from "../../../agent/platform/limits/rate-limiter.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

t.test("an access token reveals its name, and its hash reveals nothing", (t) => {
  const token = newAccessToken("till-3.east");
  t.equal(parseTokenName(token), "till-3.east");
  for (const text of ["", "trivet-abc", `${token}x`, token.slice(0, -1), "access..x"])
    t.equal(parseTokenName(text), undefined, text);
  t.match(hashAccessToken(token), /^[0-9a-f]{64}$/);
  t.ok(isSameSecret(hashAccessToken(token), hashAccessToken(token)));
  t.notOk(isSameSecret(hashAccessToken(token), hashAccessToken(newAccessToken("till-3.east"))));
  t.notOk(isSameSecret("", hashAccessToken(token)));
  t.end();
});

t.test("parseAuthorization() reads Bearer and Basic", (t) => {
  const basic = (login: string): string => `Basic ${Buffer.from(login).toString("base64")}`;
  const cases: readonly (readonly [string | undefined, string | null])[] = [
    ["Bearer access.a.b_-", "access.a.b_-"],
    ["bearer  x ", "x"],
    [basic("me:x:y"), "x:y"],
    [basic(":x"), "x"],
    [basic("x"), null],
    ["Basic", null],
    ["Digest x", null],
    ["", null],
    [undefined, null],
  ];
  for (const [header, token] of cases) t.equal(parseAuthorization(header), token, `${header}`);
  t.end();
});

t.test("an address may send a burst of invalid tokens, and then one per interval", (t) => {
  const clock = new ManualClock();
  const limit = new RateLimiter(clock, FAILURE_RATE);
  const count = (address: string): number => {
    for (let allowed = 0; ; allowed++) if (!limit.allows(address)) return allowed;
  };
  t.equal(count("10.0.0.1"), 20);
  t.equal(count("10.0.0.2"), 20, "each address has its own limit");
  clock.advance(6_000);
  t.equal(count("10.0.0.1"), 2);
  clock.advance(3_600_000);
  t.equal(count("10.0.0.1"), 20);
  t.end();
});

t.test("includesRole() is false for an unknown role", (t) => {
  t.ok(includesRole("admin", "local"));
  t.notOk(includesRole("writer", "local"));
  t.notOk(includesRole("overseer" as Role, "anyone"));
  t.notOk(includesRole("admin", "overseer" as Role));
  t.end();
});

t.test("ipBytes() accepts every notation", (t) => {
  const cases = {
    "10.0.0.255": "0a0000ff",
    "::": "0".repeat(32),
    "::1": `${"0".repeat(31)}1`,
    "fe80::a:0:1": "fe800000000000000000000a00000001",
    "1:2:3:4:5:6:7:ABCD": "0001000200030004000500060007abcd",
    "1::": `0001${"0".repeat(28)}`,
    "::1.2.3.4": "00000000000000000000000001020304",
    "::ffff:1.2.3.4": "00000000000000000000ffff01020304",
  };
  for (const [address, hex] of Object.entries(cases)) t.equal(ipBytes(address).toString("hex"), hex, address);
  t.end();
});

t.test("rounding never makes a rate limiter reject the first event", (t) => {
  const clock = new ManualClock();
  // In floating point, 10_000.1 + 60_000 - 10_000.1 is more than 60_000.
  clock.advance(10_000.1 - clock.nowMs());
  const limiter = new RateLimiter(clock, { burst: 1, intervalMs: 60_000 });
  t.strictSame([limiter.allows("a"), limiter.allows("a")], [true, false]);
  t.end();
});
