import { t } from "tap";
import type { RecordStore } from "../../../agent/core/datastore/json-record.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { StoredObject } from "../../../agent/core/store/data/objects.ts";
import type { Installed } from "../../../agent/protocol/artifacts/artifact-policy.ts";
import { describePatches } from "../../../agent/protocol/reports/describe-software.ts";
import { planUpdates } from "../../../agent/services/update/plan.ts";
import { buildUpdateReport, NO_UPDATES } from "../../../agent/services/update/report.ts";
import { parseState, type Release } from "../../../agent/services/update/site-state.ts";
import { advance, newTransaction } from "../../../agent/services/update/transaction.ts";
import { type Candidate, UpdateLocker } from "../../../agent/services/update/update-locker.ts";
import { BY_ROOT, MANIFEST } from "../../harness/fleet/sample-release.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

const HOUR_MS = 3_600_000;

function releaseOf(name: string, version: string, number: number): Release {
  return { name, version, number, sha256: `${name} ${version}`, from: "", bytes: 1 };
}

const OLDER = releaseOf("patches", "2027-01-04.090000", 1);
const NEWER = releaseOf("patches", "2027-01-11.090000", 2);
const TILL = releaseOf("till", "12", 3);

/** Returns the versions that a box would install, in order. */
function plan(wanted: readonly Release[], present: readonly Release[]): readonly string[] {
  const packages: Installed = Object.fromEntries(present.map((each) => [each.name, { ...each, oldest: 0 }]));
  const { candidates } = planUpdates({
    state: parseState(undefined),
    wanted,
    channelExpiresMs: null,
    node: { id: "a", name: "a" } as AgentStatus["node"],
    packages,
    jobOf: (entry) => {
      const release = entry as Release;
      return {
        wanted: entry,
        cancel: new AbortController(),
        staged: { release, manifest: MANIFEST, path: "" },
      };
    },
    files: [],
    boxes: [],
    obstacle: null,
  });
  return candidates.map(({ release }) => release.version);
}

t.test("an undo does not make a patched box run apt again", async (t) => {
  t.strictSame(plan([OLDER], [NEWER]), []);
  t.strictSame(plan([NEWER], [OLDER]), [NEWER.version]);
  t.strictSame(plan([releaseOf("till", "11", 2)], [TILL]), ["11"], "other software goes back");
});

t.test("patches that fail run no rollback hook, and give the box no patch date", async (t) => {
  const begun = newTransaction(BY_ROOT, { ...MANIFEST, name: "patches", kind: "patches" }, {}, "boot");
  for (const step of ["install", "verify"] as const) {
    const next = advance({ ...begun, step }, { kind: "failed", reason: "no" });
    t.strictSame([next.step, next.failure?.result, next.installed], ["failure", "not rolled back", {}]);
  }
});

t.test("a site reports the patch date of each box that has one", async (t) => {
  const boxOf = (node: string, name: string, date: string) => ({
    ...NO_UPDATES,
    node,
    installed: [releaseOf(name, date, Date.parse(date) / 1_000)],
  });
  const boxes = [
    boxOf("b", "patches", "2027-01-04"),
    boxOf("c", "till", "2027-01-05"),
    boxOf("a", "patches", "2027-01-11"),
  ];
  const { patchedAt = {} } = buildUpdateReport(boxes, parseState(undefined));
  t.equal(describePatches(patchedAt), "a 2027-01-11, b 2027-01-04");
});

t.test("patches that wait for a mirror are tried rarely, and hold back no other release", async (t) => {
  t.strictSame(plan([OLDER, TILL], []), [TILL.version, OLDER.version]);

  const clock = new ManualClock();
  let object: StoredObject | null = null;
  const objects: RecordStore = {
    get: async () => ({ object, revision: 1 }),
    write: async ([write]) => {
      if (write?.kind === "put")
        object = { ...write.key, body: write.body, uid: "", revision: 1, createdRevision: 1 };
      return { revision: 1, uids: [] };
    },
  };
  const candidates: Candidate[] = [{ release: OLDER, drain: true, path: "" }];
  const tried: string[] = [];
  const locker = new UpdateLocker({
    clock,
    random: new SimRandom(1),
    logger: { log: () => undefined },
    nodeId: "a",
    nodeName: "a",
    objects,
    installer: { transaction: async () => null, install: async () => undefined },
    isOwn: () => true,
    candidates: () => candidates,
    isNext: () => true,
    obstacle: () => null,
    prepare: async ({ release }) => {
      tried.push(release.name);
      throw new Error("later");
    },
    isMember: async () => true,
  });
  const takeAndHold = () => locker.advance().then(() => locker.advance());
  for (let hour = 0; hour < 7 * 24; hour++) {
    clock.advance(HOUR_MS);
    await takeAndHold();
  }
  t.ok(tried.length < 30, `${tried.length} attempts in a week`);

  clock.advance(24 * HOUR_MS);
  await takeAndHold();
  t.equal(locker.postponement, "later");
  candidates.unshift({ release: TILL, drain: false, path: "" });
  await takeAndHold();
  t.equal(tried.at(-1), "till");
  clock.advance(HOUR_MS / 2);
  t.equal(locker.postponement, null, "a package waits for half an hour at most");
});
