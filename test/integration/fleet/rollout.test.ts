import { spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import t, { type Test } from "tap";
import { createProblem, type Problem } from "../../../agent/core/status/problems.ts";
import { bytesOf, prepareRollout } from "../../../agent/desk/fleet/rollout/rollout.ts";
import { desiredState } from "../../../agent/protocol/documents/desired-state.ts";
import { type FleetDocument, openDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { changeProblem } from "../../../agent/protocol/reports/change-problems.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { BASE_VERSION, type Script, scriptedFleet } from "../../harness/fleet/scripted-fleet.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const { privateKey, publicKey } = generateKeyPairSync("ed25519");

const ROLLOUT = ["rollout", "run", "fleet.yaml.rollout"];
const PILOT = ["--pilots", "0001", "--steps", "100"];
const BEHIND = { seen: { fleet: BASE_VERSION, site: null } };
const REFUSAL = changeProblem("a-document-is-refused", "fleet", "it has a sealed value for another site");
const UNREACHABLE = createProblem("a-node-is-unreachable", "n3", "n3 is unreachable");
const REFUSED = { ...BEHIND, state: "refused", problems: [REFUSAL] } as const;

const isBase = ({ version }: FleetDocument): boolean => version === BASE_VERSION;
/** True for a step of the rollout, false for the document before it and for the undo. */
const isStep = (document: FleetDocument): boolean => JSON.stringify(document).includes('"vat":7');
const isLastStep = (document: FleetDocument): boolean => isStep(document) && document.rules === undefined;
const versionsOf = (documents: readonly FleetDocument[]): number[] => documents.map(({ version }) => version);

t.test("trivet rollout run", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const start = (t: Test, count: number, script: Script) => scriptedFleet(t, mosquitto.url, count, script);
  // Each test has its own fleet and mostly waits, so they can run in parallel.
  t.jobs = 6;

  const TILL = { from: "https://files.example/till.tvt", sha256: "2".repeat(64), bytes: 1, version: "2" };
  /** Prepares a rollout of `TILL`. */
  const startWithTill = async (t: Test, count: number, script: Script) => {
    const fleet = await start(t, count, script);
    const path = join(fleet.cwd, "fleet.yaml");
    await writeFile(
      path,
      JSON.stringify({ ...JSON.parse(await readFile(path, "utf8")), software: { till: TILL } }),
    );
    return fleet;
  };

  void t.test("is undone if four of five sites refuse", async (t) => {
    const { run, prepare, documents } = await start(t, 5, (site, document) =>
      site !== "0001" && isLastStep(document) ? REFUSED : {},
    );
    const versions = await prepare(...PILOT);
    const stderr =
      /all sites: 1 good, 4 failed \(0002, 0003, 0004, 0005\)\n {2}0002: fleet refused: it has a sealed value/;
    t.match(await run(...ROLLOUT, "--soak", "0s"), {
      code: 1,
      stderr,
      stdout: /being rolled back. State of the undo: 5 good/,
    });
    t.strictSame(versionsOf(documents), versions);
  });

  void t.test("waits for sites whose software waits for its window, even after the deadline", async (t) => {
    const problems = [
      changeProblem("an-update-is-pending", "software/till", "waiting for the update window"),
    ];
    let polls = 0;
    let isOpen = false;
    const { run, prepare, documents } = await startWithTill(t, 10, (site, document) => {
      if (site === "0001" && JSON.stringify(document).includes("share")) polls++;
      return site === "0001" || isBase(document) || (isOpen && site !== "0010")
        ? { software: { till: "2" } }
        : { state: "waiting", problems };
    });
    const [, second] = await prepare("--pilots", "0001", "--steps", "90");
    const rollout = run(...ROLLOUT, "--soak", "0s", "--deadline", "2s");
    await until("the second step is polled several times", DEADLINE_MS, async () => polls >= 4 || null);
    t.equal(documents.at(-1)?.version, second, "the pilot alone does not complete the step");
    isOpen = true;
    t.match(await rollout, {
      code: 3,
      stdout: /not all sites are updated: 9 good, 1 waiting \(0010\)\n {2}0010: software\/till pending/,
    });
  });

  void t.test("stops if the new software applies to no pilot", async (t) => {
    const { run, prepare, documents } = await startWithTill(t, 2, () => ({ software: { till: "1" } }));
    await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s"), {
      code: 1,
      stderr: /1 excluded.*No site in the step "pilots 0001" can show/s,
    });
    t.equal(documents.length, 1);
  });

  void t.test("does not count the failure of other software", async (t) => {
    const problems = [changeProblem("a-change-has-failed", "software/menu", "long ago")];
    const { run, prepare } = await startWithTill(t, 1, () => ({
      state: "failed",
      problems,
      software: { till: "2" },
    }));
    await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s"), { code: 0 });
  });

  void t.test("is undone if the pilot refuses", async (t) => {
    const { run, prepare, documents } = await start(t, 2, (_, document) => (isStep(document) ? REFUSED : {}));
    const [first, , undo] = await prepare(...PILOT);
    t.match(await run(...ROLLOUT), { code: 1, stderr: /pilots 0001: 0 good, 1 failed/ });
    t.strictSame(versionsOf(documents), [first, undo]);
  });

  void t.test("does not count the refusal of an earlier document", async (t) => {
    let answers = 0;
    const earlier = { ...REFUSED, problems: [{ ...REFUSAL, digest: "0123456789abcdef" }] };
    const { run, prepare } = await start(t, 1, (_, document) =>
      isStep(document) && answers++ === 0 ? earlier : {},
    );
    await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s"), {
      code: 0,
      stderr: /1 applying/,
      stdout: "All sites are updated.",
    });
  });

  void t.test("does not count junk on a site's own topic", async (t) => {
    let answers = 0;
    const tooLarge = changeProblem("a-document-is-refused", "document", "It is larger than 65536 bytes.");
    const junk = { ...REFUSAL, subject: "site", digest: "0123456789abcdef" };
    const { run, prepare } = await start(t, 1, (_, document) =>
      isStep(document) && answers++ === 0
        ? { ...REFUSED, problems: [tooLarge] }
        : { state: "refused", problems: [junk] },
    );
    await prepare("--steps", "100");
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "10s"), {
      code: 0,
      stdout: "All sites are updated.",
    });
  });

  for (const [is, id, state, code, stdout] of [
    [
      "partly ignored",
      "a-document-is-partly-ignored",
      "incomplete",
      3,
      /not all sites are updated: 1 good, 1 incomplete \(0002\)\n {2}0002: x partly ignored/,
    ],
    [
      "overridden",
      "a-box-overrides-the-fleet",
      "applied",
      0,
      /^All sites are updated, but local settings override .* at 0002\b.*\n$/,
    ],
  ] as const)
    void t.test(`names a site at which a setting is ${is}`, async (t) => {
      const { run, prepare } = await start(t, 2, (site) =>
        site === "0002" ? { state, problems: [changeProblem(id, "x", "y")] } : {},
      );
      await prepare("--steps", "100");
      t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "10s"), { code, stdout });
    });

  for (const [when, absences] of [
    ["at once", 0],
    ["only after the rollout has resumed", 2],
  ] as const)
    void t.test(
      `catches up if the broker has an older document than sites that return ${when}`,
      async (t) => {
        let newest = 0;
        let absent = 0;
        const fleet = await start(t, 1, (_, { version }) => {
          newest = Math.max(newest, version);
          if (version < newest)
            return absent-- > 0 ? null : { ...REFUSED, seen: { fleet: newest, site: null } };
          return {};
        });
        const [, last, undo] = await fleet.prepare(...PILOT);
        await fleet.run(...ROLLOUT, "--soak", "0s");
        await fleet.revertToBase();
        await rm(join(fleet.cwd, "published"), { recursive: true });
        if (absences > 0) await fleet.loseReports();
        absent = absences;
        t.match(await fleet.run(...ROLLOUT, "--soak", "0s", "--deadline", "30s"), {
          code: 0,
          stdout: "All sites are updated.",
        });
        t.equal(fleet.documents.at(-1)?.version, last);
        await fleet.revertToBase();
        t.match(await fleet.run("rollout", "undo"), { code: 0 });
        t.equal(fleet.documents.at(-1)?.version, undo);
      },
    );

  for (const [when, reports] of [
    ["after it has applied the step", 1],
    ["before it can report", 0],
  ] as const)
    void t.test(`is undone if a pilot dies ${when}`, async (t) => {
      let answers = 0;
      const { run, prepare, documents } = await start(t, 3, (site, document) =>
        site === "0001" && !isBase(document) && answers++ >= reports ? null : {},
      );
      const [first, , undo] = await prepare("--pilots", "0001,0002", "--steps", "100");
      const stderr = /1 good, 1 silent \(0001\).*1 failed \(0001\)\n {2}0001: still silent after 1 s/s;
      t.match(await run(...ROLLOUT, "--soak", "4s", "--deadline", "1s"), { code: 1, stderr });
      t.strictSame(versionsOf(documents), [first, undo]);
    });

  void t.test("is undone if a pilot has died before the rollout was started again", async (t) => {
    const { cwd, run, prepare, documents } = await start(t, 3, (site, document) =>
      site === "0001" && !isBase(document) ? null : {},
    );
    const [first, , undo] = await prepare("--pilots", "0001,0002", "--steps", "100");
    const killed = spawn(process.execPath, [BUNDLE, ...ROLLOUT], { cwd, stdio: "ignore" });
    await until("the first step is published", DEADLINE_MS, async () => documents[0] ?? null);
    killed.kill("SIGKILL");
    await once(killed, "exit");
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), {
      code: 1,
      stderr: /0001: still silent/,
    });
    t.strictSame(versionsOf(documents), [first, undo]);
  });

  void t.test("is undone if the step leaves the pilot without writes", async (t) => {
    const broken = {
      problems: [createProblem("the-cluster-accepts-no-writes", "cluster", "there is no leader")],
    } as const;
    const { run, prepare } = await start(t, 2, (_, document) => (isStep(document) ? broken : {}));
    await prepare(...PILOT);
    const stderr = /0001: still applying after 1 s: there is no leader/;
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 1, stderr });
  });

  void t.test("is undone if the step costs the pilot a box, but not if that was gone before", async (t) => {
    const degraded = { problems: [UNREACHABLE] } as const;
    const { run, prepare } = await start(t, 3, (site, document) =>
      site === "0002" || isStep(document) ? degraded : {},
    );
    await prepare("--pilots", "0001,0002", "--steps", "100");
    const stderr = /1 good, 1 failed \(0001\)\n {2}0001: still applying after 1 s: n3 is unreachable/;
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 1, stderr });
  });

  const UNSENT = "head office is more than ten minutes behind";
  const backlog = (unsentSince: number, ...others: readonly Problem[]) =>
    ({
      problems: [...others, createProblem("head-office-is-behind", "head office", UNSENT)],
      unsentSince,
    }) as const;

  void t.test("goes on if a site begins to report a backlog that is older than the step", async (t) => {
    const { run, prepare } = await start(t, 2, (_, document) =>
      isStep(document) ? backlog(document.version - 600) : {},
    );
    await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 0 });
  });

  void t.test("is undone if the pilot's data has not reached head office since the step", async (t) => {
    const { run, prepare } = await start(t, 2, (_, document) =>
      isStep(document) ? backlog(document.version + 1) : {},
    );
    await prepare(...PILOT);
    const stderr = `0001: still applying after 1 s: ${UNSENT}`;
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 1, stderr });
  });

  void t.test(
    "is undone if the step costs the pilot a box, also in a fleet without a collector",
    async (t) => {
      const { run, prepare } = await start(t, 2, (_, document) =>
        isStep(document) ? backlog(BASE_VERSION, UNREACHABLE) : backlog(BASE_VERSION),
      );
      await prepare(...PILOT);
      const stderr = "0001: still applying after 1 s: n3 is unreachable";
      t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 1, stderr });
    },
  );

  void t.test("is undone if 199 of 200 sites never finish", async (t) => {
    const { run, prepare } = await start(t, 200, (site, document) =>
      site !== "0001" && isStep(document) ? { state: "applying" } : {},
    );
    await prepare("--steps", "100");
    const stderr = /1 good, 199 applying.*1 good, 199 failed/s;
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), { code: 1, stderr });
  });

  void t.test("starts the soak once 80 % of the new sites have the step", async (t) => {
    // The 20 pilots and 3 of the 5 new sites are more than 80 % of all.
    const pilots = Array.from({ length: 20 }, (_, nth) => String(nth + 1).padStart(4, "0"));
    const polls: number[] = [];
    const { run, prepare } = await start(t, 25, (site, document) => {
      if (site === "0001" && isLastStep(document)) polls.push(performance.now());
      return site > "0023" && isLastStep(document) && polls.length < 3 ? { state: "applying" } : {};
    });
    await prepare("--pilots", pilots.join(), "--steps", "100");
    t.match(await run(...ROLLOUT, "--soak", "1s"), { code: 0, stdout: "All sites are updated." });
    t.ok(
      Number(polls.at(-1)) - Number(polls[2]) >= 1_000,
      "a whole soak follows the poll that found them done",
    );
  });

  void t.test("names the sites that were skipped, offline or tolerated as failed", async (t) => {
    const { run, prepare } = await start(t, 4, (site, document) => {
      if (site === "0002" || (site === "0003" && !isBase(document))) return null;
      return site === "0004" && isStep(document) ? REFUSED : {};
    });
    await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s", "--skip", "0003", "--stop-at", "50"), {
      code: 3,
      stdout: "not all sites are updated: 1 good, 1 failed (0004), 1 offline (0002), 1 skipped (0003)",
    });
  });

  void t.test("leaves skipped sites out of the share that may fail", async (t) => {
    const { run, prepare, documents } = await start(t, 3, (site, document) =>
      site === "0002" && isStep(document) ? REFUSED : {},
    );
    const versions = await prepare("--steps", "100");
    // One of two sites is above the limit, and one of three would be below it.
    t.match(await run(...ROLLOUT, "--soak", "0s", "--skip", "0003", "--stop-at", "40"), {
      code: 1,
      stdout: /being rolled back/,
    });
    t.strictSame(versionsOf(documents), versions);
  });

  void t.test("stops where it is if the only pilot that is online is skipped", async (t) => {
    const { run, prepare, documents } = await start(t, 3, (site) => (site === "0001" ? null : {}));
    const [first] = await prepare("--pilots", "0001,0002", "--steps", "100");
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s", "--skip", "0002"), {
      code: 1,
      stderr: /No site .* is online/,
    });
    t.strictSame(versionsOf(documents), [first]);
  });

  void t.test("stops where it is if no pilot comes online", async (t) => {
    const { run, prepare, documents } = await start(t, 2, (site) => (site === "0001" ? null : {}));
    const [first] = await prepare(...PILOT);
    t.match(await run(...ROLLOUT, "--soak", "0s", "--deadline", "1s"), {
      code: 1,
      stderr: /No site .* is online/,
    });
    t.strictSame(versionsOf(documents), [first]);
  });

  for (const way of ["undo", "publish"])
    void t.test(`refuses to start on top of an unfinished rollout, until ${way} ends that`, async (t) => {
      let isPilotUp = false;
      const tillAt = (site: string, fleet: FleetDocument) =>
        desiredState({ fleet, site: null }, { fleet: fleet.fleet, site, node: null }).software.get("till")
          ?.version ?? "";
      const { cwd, run, documents } = await start(t, 2, (site, document) =>
        site === "0001" && !isPilotUp ? null : { software: { till: tillAt(site, document) } },
      );
      const install = async (version: number, ...flags: readonly string[]) => {
        const file = `till_${version}_all.deb`;
        await writeFile(join(cwd, file), file);
        const build = ["--at", "https://files.example/", "--number", `${version}`];
        return run("update", "deploy", file, ...build, ...PILOT, "--soak", "0s", ...flags);
      };
      await install(2, "--deadline", "1ms");
      isPilotUp = true;
      const refusal = { code: 1, stderr: /is unfinished.*trivet rollout undo till_2_2\.rollout/s };
      t.match(await install(3), refusal);
      await writeFile(join(cwd, "fleet.yaml"), (await run("fleet", "get")).stdout);
      t.match(await run("rollout", "create", "fleet.yaml"), refusal);
      t.equal(documents.length, 1);
      const ended =
        way === "undo" ? run("rollout", "undo", "till_2_2.rollout") : run("fleet", "publish", "fleet.yaml");
      t.match(await ended, { code: 0 });
      t.match(await install(3), { code: 0, stdout: "All sites are updated." });
      t.strictSame(
        documents.map((document) => tillAt("0001", document)),
        ["2", "", "3", "3"],
      );
    });

  void t.test("starts no patches after failed ones, until a person passes --retry", async (t) => {
    let isBroken = true;
    const { run, documents } = await start(t, 2, (site, fleet) => {
      const { software } = desiredState({ fleet, site: null }, { fleet: fleet.fleet, site, node: null });
      const patches = software.get("patches")?.version;
      if (patches === undefined) return {};
      const problems = [changeProblem("a-change-has-failed", "software/patches", "not rolled back")];
      return isBroken ? { state: "failed", problems } : { software: { patches } };
    });
    const patch = (...flags: readonly string[]) =>
      run("update", "patch", "--at", "https://files.example/", ...PILOT, "--soak", "0s", ...flags);
    t.match(await patch(), { code: 1, stderr: /1 failed \(0001\).*It cannot remove them/s });
    isBroken = false;
    t.match(await patch(), { code: 1, stderr: /has failed or was undone.*--retry/s });
    t.equal(documents.length, 2, "only the pilots' step and the undo were published");
    t.match(await patch("--retry"), { code: 0, stdout: "All sites are updated." });
    t.match(await patch(), { code: 0, stdout: "All sites are updated." });
    await run("rollout", "undo", "patches.rollout");
    t.match(await patch(), { code: 1, stderr: /has failed or was undone/ });
  });

  void t.test("continues from the sites' version after the broker has lost the document", async (t) => {
    let isPilotUp = false;
    const fleet = await start(t, 2, (site) => (site === "0001" && !isPilotUp ? null : {}));
    const [first, last] = await fleet.prepare(...PILOT);
    await fleet.run(...ROLLOUT, "--deadline", "1ms");
    isPilotUp = true;
    await fleet.loseDocument();
    // The rollout goes on at another machine.
    await rm(join(fleet.cwd, "published"), { recursive: true });
    t.match(await fleet.run(...ROLLOUT, "--soak", "0s"), {
      code: 0,
      stderr: /no longer has the document/,
    });
    t.strictSame(versionsOf(fleet.documents), [first, first, last]);
  });

  void t.test("polls rarely during a long soak, and ends when an operator runs undo", async (t) => {
    const polls: number[] = [];
    const { run, prepare, documents } = await start(t, 1, (_, document) => {
      if (isStep(document)) polls.push(performance.now());
      return {};
    });
    const [first, , undo] = await prepare(...PILOT);
    t.match(await run("rollout", "undo"), { code: 1, stderr: /has not started/ });
    const rollout = run(...ROLLOUT, "--soak", "4m");
    await until("two polls", DEADLINE_MS, async () => (polls.length >= 2 ? true : null));
    t.ok((polls[1] ?? 0) - (polls[0] ?? 0) > 3_900, "some sites are on metered links");
    t.match(await run("rollout", "undo"), { code: 0, stdout: /previous document on the broker: 1 good/ });
    t.match(await rollout, { code: 1, stdout: /being rolled back/ });
    t.strictSame(versionsOf(documents), [first, undo]);
  });

  for (const [is, id] of [
    ["pending", "an-update-is-pending"],
    ["updating", "an-update-is-running"],
  ] as const)
    void t.test(`undo outlasts a report that still calls the undone update ${is}`, async (t) => {
      const versions: number[] = [];
      const stale = [changeProblem(id, "software/till", "not installed yet")];
      const { run, prepare } = await start(t, 1, (_, document) =>
        document.version === versions.at(-1) ? { problems: stale.splice(0) } : {},
      );
      versions.push(...(await prepare("--steps", "1,100")));
      t.match(await run(...ROLLOUT, "--soak", "0s"), { code: 0, stderr: /^1 %: no site is in this step$/m });
      t.match(await run("rollout", "undo"), { code: 0, stdout: /on the broker: 1 good/ });
    });

  void t.test("does not soak a step that adds no site", async (t) => {
    const { run, prepare } = await start(t, 1, () => ({}));
    await prepare("--pilots", "0001", "--steps", "10,50");
    const { code, stderr } = await run(...ROLLOUT, "--soak", "1s");
    t.equal(code, 0);
    t.strictSame(stderr.match(/^.*(?=: adds no site)/gm), ["10 %", "50 %", "all sites"]);
  });

  void t.test("does not wait for a soak time if no step has a site to watch", async (t) => {
    const { run, prepare } = await start(t, 1, () => ({}));
    await prepare("--steps", "1,100");
    t.match(await run(...ROLLOUT, "--soak", "1h", "--skip", "0001"), { stdout: /finished.*1 skipped/ });
  });

  void t.test("undo fails if a site refuses it, and leaves a later document alone", async (t) => {
    const versions: number[] = [];
    const { run, prepare, documents } = await start(t, 1, (_, document) =>
      document.version === versions[1] ? REFUSED : {},
    );
    versions.push(...(await prepare("--steps", "100")));
    t.equal((await run(...ROLLOUT, "--soak", "0s")).code, 0);
    t.match(await run("rollout", "undo", "fleet.yaml.rollout"), { code: 1, stdout: /0 good, 1 failed/ });
    t.equal((await run("fleet", "publish", "fleet.yaml", "--replace")).code, 0);
    t.match(await run("rollout", "undo"), { code: 1, stderr: /another document was published/ });
    t.equal(documents.length, 3);
  });
});

t.test("trivet fleet status", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const reports: Readonly<Record<string, ReturnType<Script>>> = {
    "0002": { problems: [UNREACHABLE, createProblem("a-backup-fails", "n1", "n1 has no recent backup")] },
    "0003": null,
    "0005": REFUSED,
    "0006": {
      problems: [
        createProblem("the-cluster-accepts-no-writes", "cluster", "the leader cannot accept writes"),
      ],
    },
    "0007": { problems: [createProblem("there-is-no-quorum", "cluster", "1 of 3 voters are reachable")] },
    "0008": { seen: { fleet: 7, site: null } },
    "0009": {
      state: "incomplete",
      problems: [changeProblem("head-office-is-unreachable", "next broker", "no route")],
    },
    "0010": { trusts: ["the key of a thief"] },
  };
  const gone = new Set<string>();
  const { run } = await scriptedFleet(t, mosquitto.url, 10, (site) =>
    gone.has(site) || reports[site] === null ? null : (reports[site] ?? {}),
  );
  gone.add("0004").add("0007");
  const { code, stdout } = await run("fleet", "status");
  t.equal(code, 4);
  const lines = stdout
    .trim()
    .split("\n")
    .map((line) => line.replace(/ {2,}/g, " | "));
  t.strictSame(lines.slice(2), [
    "0007 | no quorum | applied | 1000 | - | 3 | 0.1.0 | - | 2026-12-24T08:14:20Z | 1 of 3 voters are reachable (and 1 more)",
    "0006 | no writes | applied | 1000 | - | 3 | 0.1.0 | - | now | the leader cannot accept writes",
    "0010 | degraded | hijacked | 1000 | - | 3 | 0.1.0 | - | now | The site trusts a signing key that is not in fleet.json.",
    "0005 | degraded | refused | 1000 | - | 3 | 0.1.0 | - | now | fleet refused: it has a sealed value for another site",
    "0004 | no uplink | applied | 1000 | - | 3 | 0.1.0 | - | 2026-12-24T08:14:20Z | The site is not responding.",
    "0003 | never seen | unknown | - | - | - | - | - | - | The broker has no report from this site.",
    "0008 | degraded | behind | 7 | - | 3 | 0.1.0 | - | now | The site does not have the published documents.",
    "0009 | degraded | incomplete | 1000 | - | 3 | 0.1.0 | - | now | The site cannot reach head office's next broker: no route",
    "0002 | degraded | applied | 1000 | - | 3 | 0.1.0 | - | now | n3 is unreachable (and 1 more)",
    "0001 | ok | applied | 1000 | - | 3 | 0.1.0 | - | now",
    "",
    "10 sites: 1 no quorum, 1 no writes, 1 no uplink, 1 never seen, 5 degraded, 1 ok. Version 1000: 1 hijacked, 1 refused, 1 behind, 1 incomplete, 1 unknown, 5 applied.",
  ]);
  t.match(await run("fleet", "status", "0001"), { code: 0, stdout: /^health +ok$/m });
  t.match(await run("fleet", "status", "0002"), {
    code: 3,
    stdout: /^warning +n3 .*\n.*\n.*#a-node-is-unreachable\nwarning +n1 has no recent backup$/m,
  });
  t.match(await run("fleet", "status", "0009", "--behind"), { code: 3, stdout: /^state +incomplete$/m });
  t.match(await run("fleet", "status", "009"), { code: 2, stderr: /has no site 009/ });
});

t.test("prepareRollout() gives the pilots the new document, and the other sites the old one", async (t) => {
  const before: FleetDocument = {
    fleet: "shop",
    version: 1,
    settings: { labels: { domain: "a", floor: "1" } },
    apps: { till: { currency: "EUR", pin: true } },
    rules: [{ for: { site: ["0001"] }, set: { apps: { till: { currency: "SEK" } } } }],
  };
  const after: FleetDocument = {
    ...before,
    settings: { labels: { domain: "b" } },
    apps: { till: { currency: "USD" } },
  };
  const options = { file: "a", pilots: ["0001", "0002"], shares: [], key: privateKey, version: 2 };
  const [first] = prepareRollout({ before, after, ...options }).steps;
  const { content } = openDocument(Buffer.from(first?.document ?? "", "base64"), [publicKey]);
  const wantedOf = (fleet: FleetDocument, site: string) => {
    const { settings, programs } = desiredState({ fleet, site: null }, { fleet: "shop", site, node: null });
    return { programs, settings: [...settings].map(([name, { value }]) => [name, value]) };
  };
  for (const site of ["0001", "0002"]) t.strictSame(wantedOf(content, site), wantedOf(after, site), site);
  t.strictSame(wantedOf(content, "0003"), wantedOf(before, "0003"));

  const elsewhere = { ...after, broker: { url: "mqtt://other:1883" } };
  t.throws(() => prepareRollout({ before, after: elsewhere, ...options }), { code: "document-refused" });
});

t.test(
  "prepareRollout() never takes the change back from a site that an earlier step has reached",
  async (t) => {
    const before: FleetDocument = { fleet: "shop", version: 1 };
    const till = { from: "https://files.example/till.tvt", sha256: "2".repeat(64), bytes: 1, version: "2" };
    const after: FleetDocument = { ...before, apps: { till: { vat: 7 } }, software: { till } };
    const sites = Array.from({ length: 100 }, (_, nth) => String(nth + 1).padStart(4, "0"));
    const pilots = sites.slice(0, 5);
    const wantedOf = (fleet: FleetDocument, site: string) => {
      const { programs, software } = desiredState({ fleet, site: null }, { fleet: "shop", site, node: null });
      return { programs, till: software.get("till")?.version };
    };
    const options = { file: "a", pilots, shares: [10, 50], key: privateKey, version: 2 };
    let reached = pilots;
    for (const step of prepareRollout({ before, after, ...options }).steps) {
      const { content } = openDocument(bytesOf(step), [publicKey]);
      const changed = sites.filter((site) =>
        isDeepStrictEqual(wantedOf(content, site), wantedOf(after, site)),
      );
      const reverted = reached.filter((site) => !changed.includes(site));
      t.strictSame(reverted, [], step.label);
      reached = changed;
    }
    t.strictSame(reached, sites);
  },
);
