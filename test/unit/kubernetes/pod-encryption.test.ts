import { t } from "tap";
import { NOTHING_RUNS, parseBoxState } from "../../../agent/services/kubernetes/node/cluster-view.ts";
import { findUnencrypted } from "../../../agent/services/kubernetes/node/pod-encryption.ts";
import { EMPTY_ROSTER, type Roster, withBox } from "../../../agent/services/kubernetes/node/roster.ts";
import type { BoxState } from "../../../agent/services/kubernetes/report.ts";

/** `npm test -- system/kubernetes/encryption` sends real packets. */

/** Returns the problems of a site whose boxes a, b and so on have these states. */
function problemsOf(required: Partial<Roster>, ...wireGuards: readonly (BoxState["wireGuard"] | "off")[]) {
  let roster: Roster = { ...EMPTY_ROSTER, ...required };
  const states = new Map<string, BoxState>();
  for (const [nth, wireGuard] of wireGuards.entries()) {
    const name = "abc".charAt(nth);
    roster = withBox(roster, { nodeId: name, name, address: `192.168.1.${nth + 1}`, ports: [] });
    if (wireGuard !== "off") states.set(name, { ...NOTHING_RUNS, wireGuard });
  }
  return findUnencrypted(roster, states).map(({ id, text }) => `${id}: ${text}`);
}

t.test("only an older agent counts as unable to encrypt without saying so", async (t) => {
  const { wireGuard: _, ...older } = NOTHING_RUNS;
  t.equal(parseBoxState(older).wireGuard, "missing");
  t.equal(parseBoxState(NOTHING_RUNS).wireGuard, null, "Kubernetes is starting");
  t.equal(parseBoxState(undefined).wireGuard, null, "the agent is starting");
});

t.test("a site that does not yet require encryption names the boxes that it waits for", async (t) => {
  t.match(problemsOf({}, "ready", "missing", "off").join(), /^pod-traffic-is-not-encrypted: .* on b, c\.$/);
  t.match(problemsOf({}, "in use", "ready", "ready").join(), / on b, c\.$/);
  t.strictSame(problemsOf({}, "in use", "in use"), []);
  t.strictSame(problemsOf({}, "missing"), [], "one box has no traffic to encrypt");
});

t.test("a site that requires encryption names only the boxes that cannot", async (t) => {
  const required = { isEncryptionRequired: true } as const;
  t.strictSame(problemsOf(required, "in use", "missing", "off"), [
    "a-box-cannot-encrypt: b cannot encrypt pod traffic, so it runs no pods.",
  ]);
  t.strictSame(problemsOf(required, "in use", "ready", null), []);
});
