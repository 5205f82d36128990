import { deepStrictEqual } from "node:assert";
import { generateKeyPairSync } from "node:crypto";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { load } from "js-yaml";
import { t } from "tap";
import { optionalTimeWindow } from "../../../agent/core/config/setting-kind.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { createProblem } from "../../../agent/core/status/problems.ts";
import { withSoftware } from "../../../agent/desk/fleet/build-artifact.ts";
import { prepareRollout } from "../../../agent/desk/fleet/rollout/rollout.ts";
import {
  checkOrder,
  type InstalledRelease,
  releaseAfter,
} from "../../../agent/protocol/artifacts/artifact-policy.ts";
import { desiredState, ruleMatches } from "../../../agent/protocol/documents/desired-state.ts";
import {
  checkDocument,
  type FleetDocument,
  openDocument,
} from "../../../agent/protocol/documents/fleet-document.ts";
import { planRestart } from "../../../agent/services/update/plan.ts";
import { planMinorUpgrade, whyOutsideWindow } from "../../../agent/services/update/readiness.ts";
import { parseState, withFailure } from "../../../agent/services/update/site-state.ts";
import { fc } from "../../harness/fast-check.ts";
import { MANIFEST } from "../../harness/fleet/sample-release.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

const entryOf = (version: number) => ({
  from: "https://files.example/a.tvt",
  sha256: `${version}`.repeat(64),
  bytes: 1,
});

t.test("the update window follows the clock of its zone, and may span midnight", async (t) => {
  const isOpen = (updateWindow: string, time: string, timeZone: string | null = null): boolean =>
    whyOutsideWindow({ updateWindow, timeZone }, Date.parse(time)) === null;
  const vienna = "02:00-05:00 Europe/Vienna";
  t.strictSame(
    ["00:59", "01:00", "03:59", "04:00"].map((time) => isOpen(vienna, `2027-01-10T${time}Z`)),
    [false, true, true, false],
  );
  t.ok(isOpen(vienna, "2027-07-10T00:00Z"), "in summer");
  t.strictSame(
    ["22:59", "23:00", "00:30", "01:00"].map((time) => isOpen("23:00-01:00 UTC", `2027-01-10T${time}Z`)),
    [false, true, true, false],
  );
  t.ok(isOpen("09:00-10:00", "2027-01-10T00:30Z", "Asia/Tokyo"), "without a zone, the site's applies");
  for (const wrong of ["2:00-5:00", "02:00-02:00", "02:00-24:00", "02:00-05:00 Mars/Base", 2])
    t.equal(optionalTimeWindow.parse(wrong), undefined, `${wrong}`);
});

t.test("the agent may install a newer release or the previous one, but nothing older", async (t) => {
  const release = (number: number, after = 0) => ({ ...MANIFEST, number, version: `${number}`, after });
  const installAll = (...numbers: readonly number[]) =>
    numbers.reduce<InstalledRelease | undefined>((present, number) => {
      checkOrder(release(number), present);
      return releaseAfter(present, release(number), "");
    }, undefined);
  t.equal(installAll(11, 12, 11, 13, 11)?.number, 11);
  t.throws(() => installAll(12, 3), { code: "refused", message: /is older than the installed/ });
  t.throws(() => installAll(10, 11, 12, 10), { code: "refused", message: /is older than the installed/ });
  t.throws(
    () => installAll(10, 11, 12, 11, 10),
    { code: "refused", message: /is older than the installed/ },
    "going back does not open the way further back",
  );
  t.throws(
    () => checkOrder(release(20, 15), installAll(12)),
    /First install a release whose number is at least 15/,
  );
  t.doesNotThrow(() => checkOrder(release(20, 15), installAll(15)));
});

t.test("Kubernetes goes up one minor version at a time", async (t) => {
  const plan = (version: string, ...minors: readonly number[]) =>
    planMinorUpgrade(
      { name: "trivet-kubernetes", version, files: [] },
      minors.map((minor, nth) => ({ nodeId: `${nth}`, version: `v1.${minor}.1` })),
      "0",
    );
  t.strictSame(plan("1.33.0+0.1.0", 33, 33), { needsDrain: false, needsBackup: false });
  t.strictSame(plan("1.34.0+0.1.0", 33, 33), { needsDrain: true, needsBackup: true });
  t.strictSame(plan("1.34.0+0.1.0", 33, 34), { needsDrain: true, needsBackup: false });
  t.throws(() => plan("1.35.0", 34, 33), /Install 1.34 on all boxes first/);
  t.throws(() => plan("1.33.9", 34, 34), /cannot go back/);

  const planSystem = (...names: readonly string[]) =>
    planMinorUpgrade(
      { name: "system", version: "0.1.0+5", files: names.map((name) => ({ name, bytes: 1, sha256: "" })) },
      [{ nodeId: "0", version: "v1.34.3" }],
      "0",
    );
  t.match(planSystem("root_5.gz"), { needsBackup: false });
  t.match(planSystem("root_5.gz", "trivet-kubernetes_1.35.0+0.1.0_arm64.control"), { needsBackup: true });
  t.throws(() => planSystem("root_5.gz", "trivet-kubernetes_1.36.0+0.1.0_arm64.control"), /cannot skip/);
});

t.test("withSoftware() gives each architecture the last artifact that runs on it", async (t) => {
  const architectures = ["arm64", "armhf", "amd64"];
  await fc.assert(
    fc.property(fc.array(fc.subarray(architectures), { maxLength: 5 }), (compatibles) => {
      const artifacts = compatibles.map((compatible, nth) => ({
        manifest: { ...MANIFEST, compatible },
        entry: entryOf(nth),
      }));
      let fleet: FleetDocument = { fleet: "shop", version: 1 };
      for (const artifact of artifacts) fleet = withSoftware(fleet, artifact);
      for (const arch of architectures) {
        const { software } = desiredState(
          { fleet, site: null },
          { fleet: "shop", site: "1", node: null, arch },
        );
        const last = artifacts.findLast(
          ({ manifest: { compatible } }) => compatible.length === 0 || compatible.includes(arch),
        );
        deepStrictEqual(software.get(MANIFEST.name), last?.entry);
      }
    }),
  );
  t.pass();
});

t.test(
  "each step of a rollout gives its sites exactly the new software, and the others the old",
  async (t) => {
    const { privateKey: key, publicKey } = generateKeyPairSync("ed25519");
    const sites = ["1", "2", "3", "4", "5", "6"];
    const software = fc.dictionary(
      fc.constantFrom("a", "b"),
      fc.option(fc.integer({ min: 1, max: 3 }).map(entryOf)),
      { noNullPrototype: true },
    );
    const condition = fc.record(
      {
        arch: fc.constantFrom("arm64", "amd64"),
        site: fc.subarray(sites),
        share: fc.integer({ min: 0, max: 100 }),
      },
      { requiredKeys: [], noNullPrototype: true },
    );
    const document = fc.tuple(software, fc.array(fc.tuple(condition, software), { maxLength: 3 })).map(
      ([software, rules]): FleetDocument => ({
        fleet: "shop",
        version: 1,
        software,
        rules: rules.map(([each, software]) => ({ for: each, set: { software } })),
      }),
    );
    await fc.assert(
      fc.property(document, document, (before, after) => {
        for (const step of prepareRollout({
          file: "a",
          before,
          after,
          pilots: ["2"],
          shares: [50],
          key,
          version: 2,
        }).steps) {
          const { content } = openDocument(Buffer.from(step.document, "base64"), [publicKey]);
          for (const place of sites.flatMap((site) =>
            ["arm64", "amd64"].map((arch) => ({ fleet: "shop", site, node: null, arch })),
          )) {
            const isIn =
              step.for.length === 0 ||
              step.for.some((each) => ruleMatches({ for: each, set: {} }, place, {}));
            const of = (fleet: FleetDocument) =>
              Object.fromEntries(desiredState({ fleet, site: null }, place).software);
            deepStrictEqual(of(content), of(isIn ? after : before));
          }
        }
      }),
    );
    const before = { fleet: "shop", version: 1, software: { a: entryOf(1) } };
    const { steps, undo } = prepareRollout({
      file: "a",
      before,
      after: { ...before, software: { a: entryOf(2) } },
      pilots: ["2"],
      shares: [],
      key,
      version: 2,
    });
    for (const { document, label } of [...steps, undo])
      t.match(Buffer.from(document, "base64").toString(), '"upgrade-delay":"14d"', label);
    t.throws(
      () => checkDocument({ ...before, software: { a: { ...entryOf(1), from: "file:///etc/shadow" } } }),
      /`software.a.from` must be an http/,
    );
  },
);

t.test(
  "settings that have failed on one box are tried again only with other values or a new attempt",
  async (t) => {
    const node = { id: "2", name: "n2" } as AgentStatus["node"];
    const pending = { names: ["https"], sha256: "a" };
    const first = { state: parseState(undefined), node, pending, attempt: 1, obstacle: null };
    const [{ release } = { release: null }] = planRestart(first).candidates;
    if (release === null) throw new Error("the box does not want a turn");
    const failed = { ...first, state: withFailure(first.state, { release, node: "n1", why: "no port." }) };
    t.strictSame(planRestart(failed), {
      candidates: [],
      isQueued: false,
      problems: [
        createProblem(
          "a-change-has-failed",
          "settings",
          "settings on n1 failed: https: no port. To try again, set restart-attempt: 2",
        ),
      ],
    });
    t.ok(planRestart({ ...failed, attempt: 2 }).isQueued);
    t.ok(planRestart({ ...failed, pending: { ...pending, sha256: "b" } }).isQueued);
    t.notOk(planRestart({ ...first, obstacle: "n3 is unreachable" }).isQueued);
  },
);

t.test("a rollout changes the tokens only at the sites that it has reached", async (t) => {
  const token = (digit: number) => ({ hash: `${digit}`.repeat(64), role: "reader", topics: ["#"] }) as const;
  const before = { fleet: "shop", version: 1, tokens: { old: token(1), kept: token(2) } };
  const after = { ...before, tokens: { kept: token(2), fresh: token(3) } };
  const { privateKey: key } = generateKeyPairSync("ed25519");
  const [pilots] = prepareRollout({
    file: "f",
    before,
    after,
    pilots: ["1"],
    shares: [],
    key,
    version: 2,
  }).steps;
  const { content: fleet } = openDocument(Buffer.from(pilots?.document ?? "", "base64"), [key]);
  const namesAt = (site: string) => [
    ...desiredState({ fleet, site: null }, { fleet: "shop", site, node: null }).tokens.keys(),
  ];
  t.strictSame(
    [namesAt("1"), namesAt("2")],
    [
      ["kept", "fresh"],
      ["old", "kept"],
    ],
  );
});

t.test("trivet update create and trivet update add", async (t) => {
  const cwd = t.testdir({
    "menu_31_all.deb": "",
    "menu_31.tar": "",
    "till_12_arm64.deb": "",
    "trivet_2_all.deb": "",
    "trivet-node_26_amd64.deb": "",
    "trivet-node_26_arm64.deb": "",
    "fleet.yaml": "# All shops.\nfleet: shop\napps:\n  till: { vat: 7 } # since July\n",
  });
  const run = (...args: readonly string[]) => runTrivet(args, { cwd });
  const build = (file: string) =>
    run("update", "create", `${file.split("_")[0]}.tvt`, file, "--key", "artifact.key");
  await run("key", "create", "--signing", "artifact.key");
  t.match(await build("menu_31.tar"), { code: 2, stderr: /use trivet app deploy/ });
  t.match(await build("menu_31_all.deb"), { code: 0, stdout: /^menu 31, for any board/ });
  t.match((await build("till_12_arm64.deb")).stdout, /^till 12, for arm64\n {2}kind packages/);
  const create = (...files: readonly string[]) => run("update", "create", "both.tvt", ...files);
  const both = ["trivet_2_all.deb", "trivet-node_26_arm64.deb"];
  for (const files of [both, both.toReversed()])
    t.match(await create(...files), { code: 0, stdout: /^trivet 2, for arm64\n/ });
  t.match(await create(...both, "trivet-node_26_amd64.deb"), { code: 2, stderr: /one artifact for each/ });
  t.match(await create("trivet_1_all.deb", ...both), { code: 2, stderr: /are the same package/ });
  const mixed = ["till_12_arm64.deb", "trivet-node_26_amd64.deb"];
  t.match(await create(...mixed), { code: 2, stderr: /no package till for amd64/ });
  t.match(await create(...mixed, "--compatible", "amd64"), { code: 0, stdout: /^till 12, for amd64\n/ });
  for (const name of ["menu", "till", "till"])
    t.equal((await run("update", "add", `${name}.tvt`, "--at", "https://files.example/")).code, 0);
  const text = await readFile(join(cwd, "fleet.yaml"), "utf8");
  t.match(text, /^# All shops.*# since July\n/s, "the comments stay");
  const { software, rules } = load(text) as FleetDocument;
  t.match(software, { menu: { from: "https://files.example/menu.tvt", version: "31" } });
  t.strictSame(
    rules?.map((rule) => [rule.for, Object.keys(rule.set.software ?? {})]),
    [[{ arch: ["arm64"] }, ["till"]]],
  );
});
