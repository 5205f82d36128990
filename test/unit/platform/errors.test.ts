import t from "tap";
import { describeError } from "../../../agent/core/api/http/api-response.ts";
import {
  ERRORS,
  type ErrorCode,
  type ErrorTraits,
  errorTraits,
  parseErrorCode,
} from "../../../agent/platform/errors.ts";

function codesWhere(holds: (traits: ErrorTraits) => boolean): readonly string[] {
  return (Object.keys(ERRORS) as ErrorCode[]).filter((code) => holds(errorTraits(code))).sort();
}

t.test("the HTTP status of each code keeps the promise of docs/http.md", async (t) => {
  const unsafeToRetry = codesWhere(({ http, outcome }) => http === 503 && outcome !== "not-done");
  t.strictSame(unsafeToRetry, [], "503 means that nothing was changed");
  const certain = codesWhere(({ http, outcome }) => http === 504 && outcome !== "unknown");
  t.strictSame(certain, [], "504 means that the outcome is unknown");
});

t.test("only four codes let a node send a write again without a session", async (t) => {
  const codes = codesWhere(({ outcome, retry }) => outcome === "not-done" && retry === "resend");
  t.strictSame(codes, ["no-route", "not-leader", "stopping", "unknown-method"]);
});

t.test("parseErrorCode() treats an unknown code as an internal error with an unknown outcome", async (t) => {
  t.equal(parseErrorCode("no-leader"), "no-leader");
  for (const text of ["from-the-future", "", "constructor", "__proto__"])
    t.equal(parseErrorCode(text), "internal", text);
  t.strictSame(errorTraits("internal"), { outcome: "unknown", http: 500 });
});

t.test("the HTTP API reports an internal code as `failed`, with its message", async (t) => {
  const bodyOf = (code: ErrorCode): unknown => JSON.parse(describeError(code, "Why.").body);
  t.strictSame(bodyOf("log-full"), { code: "failed", error: "Why." });
  t.strictSame(bodyOf("disk-full"), { code: "disk-full", error: "Why." });
});
