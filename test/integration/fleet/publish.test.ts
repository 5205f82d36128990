import { appendFile, copyFile, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import t from "tap";
import { type FleetDocument, signDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { parseSigningKey } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { changeProblem } from "../../../agent/protocol/reports/change-problems.ts";
import { admit, parseStoredFleet } from "../../../agent/services/fleet/store/admission.ts";
import { BASE_VERSION, scriptedFleet } from "../../harness/fleet/scripted-fleet.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { AUTHORITY, issue, SERVER } from "./certificates.ts";

t.test("trivet fleet publish", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const cwd = t.testdir({});
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd });
  const publish = async (text: string | Buffer): Promise<string> => {
    await writeFile(join(cwd, "fleet.yaml"), text);
    const { code, stderr } = await trivet("fleet", "publish", "fleet.yaml", "--replace");
    return code === 0 ? "" : stderr;
  };
  const written = (): Promise<string> => readFile(join(cwd, "fleet.yaml"), "utf8");
  await trivet("fleet", "init", "shop", "--broker", mosquitto.url);
  await trivet("site", "create", "0421");

  await t.test(
    "does not send a document that no site would accept, because it would replace a good one",
    async (t) => {
      t.match(await publish("fleet: shoop\n"), "is for the fleet shoop, but fleet.json is for shop");
      t.match(await publish('fleet: shop\nsite: "421"\n'), 'has no site 421; did you mean "0421"?');
      t.match((await trivet("fleet", "get")).stderr, "No document has been published");
    },
  );

  await t.test("delivers a value as it is written, or sends nothing", async (t) => {
    const changed = [
      "00421",
      "89014103211118510720",
      "1.10",
      "+4912345",
      ".inf",
      "0x1F",
      "1e3",
      "-0",
      "True",
      "~",
    ];
    const lines = [
      ...changed.map((value, nth) => `a${nth}: ${value}`),
      "007: key",
      "color: #f00",
      "t: !!int '07'",
    ];
    const stderr = await publish(`fleet: shop\napps:\n${lines.map((line) => `  ${line}\n`).join("")}`);
    for (const [nth, line] of lines.entries())
      t.match(stderr, new RegExp(`line ${nth + 3}: .*[Qq]uote (?:it|the value)`), line);

    const latin1 = Buffer.from("fleet: shop\napps: { till: Café }\n", "latin1");
    t.match(await publish(latin1), /Cannot read fleet.yaml: .*invalid UTF-8/);
    t.strictSame(await readFile(join(cwd, "fleet.yaml")), latin1);
    const sealed = await runTrivet(["fleet", "seal", "0421"], { cwd, input: latin1 });
    t.match(sealed, { code: 2, stderr: /not valid UTF-8/ });
    const long = await runTrivet(["fleet", "seal", "0421"], { cwd, input: "x".repeat(2 ** 20 + 1) });
    t.match(long, { code: 2, stderr: /exceeds the limit of 1 MiB/ });

    const base = `{ id: "00421", rate: -1.5, tiny: 1e-7, on: true, day: 2026-01-02, land: no, name: Café }`;
    t.equal(
      await publish(`{ fleet: shop, apps: { base: &base ${base}, till: { <<: *base, on: false } } }`),
      "",
    );
    const till = {
      id: "00421",
      rate: -1.5,
      tiny: 1e-7,
      on: false,
      day: "2026-01-02",
      land: "no",
      name: "Café",
    };
    for (const text of [await written(), (await trivet("fleet", "get")).stdout]) {
      t.equal(await publish(text), "");
      t.strictSame(JSON.parse((await trivet("fleet", "get", "--json")).stdout).apps.till, till);
    }
  });

  await t.test("leaves a file that can be published again", async (t) => {
    for (const text of [
      "---\n# mine\nfleet: shop\n",
      "# mine\n{ fleet: shop }\n",
      "{\nfleet: shop,\napps: {} }",
    ]) {
      t.equal(await publish(text), "");
      t.equal(await publish(await written()), "", text);
    }
    t.equal(await publish("---\n# mine\nfleet: shop\n"), "");
    t.match(await written(), "# mine");
    t.equal(await publish("\uFEFFversion: 1\r\nfleet: shop # from Notepad\r\n---\r\n"), "");
    t.match(await written(), /^version: \d{10}\r\nfleet: shop # from Notepad\r\n/);
  });

  await t.test("continues from the version in the file, which may be ahead of the clock", async (t) => {
    t.equal(await publish("fleet: shop\nversion: 4000000000\n"), "");
    t.match(await written(), "version: 4000000001");
  });

  await t.test("--new-key recovers the fleet after a stolen key has used up the versions", async (t) => {
    const client = await connectAsync(mosquitto.url);
    t.teardown(() => client.endAsync());
    const topics = fleetTopics({ fleet: "shop", site: "0421" });
    let known = parseStoredFleet(await readFile(join(cwd, "secrets/0421.site"), "utf8"), {});
    client.on("message", (topic, body) => {
      const { documents, enrolmentText } = admit({ [topic === topics.site ? "site" : "fleet"]: body }, known);
      known = parseStoredFleet(enrolmentText ?? known.enrolmentText, documents, known);
    });
    await client.subscribeAsync([topics.fleet, topics.site]);
    const untilTaken = (name: "fleet" | "site", version: number): Promise<true> =>
      until(
        `the site has ${version}`,
        DEADLINE_MS,
        async () => known.documents[name]?.content.version === version || null,
      );
    const stolen = parseSigningKey(await readFile(join(cwd, "secrets/fleet.key"), "utf8"), "fleet.key");
    const last = Number.MAX_SAFE_INTEGER;
    const attack = async (): Promise<void> => {
      const send = (topic: string, more: Partial<FleetDocument>) =>
        client.publishAsync(topic, signDocument({ fleet: "shop", version: last, ...more }, [stolen]), {
          retain: true,
          qos: 1,
        });
      await Promise.all([send(topics.fleet, {}), send(topics.site, { site: "0421" })]);
    };
    await attack();
    await untilTaken("site", last);
    t.match(await publish("fleet: shop\n"), /highest possible.*\n.*--new-key/);

    await trivet("key", "create", "--signing", "new.key");
    const both = ["--new-key", "new.key"];
    const versionOf = async (...args: readonly string[]): Promise<number> => {
      const { stdout, stderr } = await trivet("fleet", "publish", ...args, "--json");
      if (stdout === "") throw new Error(stderr);
      return JSON.parse(stdout).version;
    };
    // The operator may have copied the version from the broker.
    await writeFile(join(cwd, "site.yaml"), `fleet: shop\nsite: "0421"\nversion: ${last - 1}\n`);
    t.match((await trivet("fleet", "publish", "site.yaml", ...both)).stderr, /the fleet-wide document first/);
    await untilTaken("fleet", await versionOf("fleet.yaml", ...both));
    await attack();
    await untilTaken("site", await versionOf("site.yaml", "--key", "new.key"));
    await untilTaken("fleet", await versionOf("fleet.yaml", "--key", "new.key"));
    t.match(await publish("fleet: shop\n"), /secrets\/fleet.key is not the fleet's current key/);
    const back = await trivet(
      "fleet",
      "publish",
      "fleet.yaml",
      "--key",
      "new.key",
      "--new-key",
      "secrets/fleet.key",
    );
    t.match(back.stderr, /has been revoked/);
  });

  await t.test("sites that are enrolled later do not trust the old key", async (t) => {
    await trivet("site", "create", "0007");
    const { operators } = JSON.parse(await readFile(join(cwd, "secrets/0007.site"), "utf8"));
    t.strictSame(operators, [await readFile(join(cwd, "new.key.pem"), "utf8")]);
  });
});

t.test("a document that the broker drops is not reported as published", async (t) => {
  const readOnly = "topic read trivet/#\ntopic write trivet/1/fleet/+/echo\n";
  const cases = [
    {
      more: "message_size_limit 4096\n",
      stderr: /dropped the document.*\n.*retains messages of 5\d{3} bytes/,
    },
    { more: "max_packet_size 4096\n", stderr: /Lost the connection .* may not have been published/ },
    {
      more: "# a read-only login\n",
      stderr: /dropped the document.*\n.*may write to trivet/,
      isReadOnly: true,
    },
  ];
  t.jobs = cases.length;
  for (const { more, stderr, isReadOnly } of cases)
    void t.test(more.replace("#", "").trim(), async (t) => {
      const [port = 0] = await freePorts(1);
      const files = {
        "mosquitto.acl": `user operator\n${isReadOnly ? readOnly : "topic readwrite trivet/#\n"}`,
      };
      const mosquitto = await Mosquitto.start({ port, users: { operator: "boss" }, more, files });
      t.teardown(() => mosquitto.end());
      const large = `apps: { till: ${"x".repeat(5_000)} }\n`;
      const cwd = t.testdir({ "large.yaml": `fleet: shop\n${large}`, "small.yaml": "fleet: shop\n" });
      const login = ["--broker", mosquitto.url.replace("//", "//operator:boss@")];
      const trivet = (...args: readonly string[]) => runTrivet(args, { cwd });
      await trivet("fleet", "init", "shop", "--broker", mosquitto.url);
      await trivet("site", "create", "0421");
      t.match(await trivet("fleet", "publish", "large.yaml", ...login), { code: 1, stderr });
      t.notMatch(await readFile(join(cwd, "large.yaml"), "utf8"), "version");
      if (isReadOnly) return;
      await trivet("fleet", "publish", "small.yaml", ...login);
      await appendFile(join(cwd, "small.yaml"), large);
      await trivet("rollout", "create", "small.yaml", "--steps", "100", ...login);
      t.match(await trivet("rollout", "run", "small.yaml.rollout", "--soak", "0s", ...login), {
        code: 1,
        stderr,
      });
    });
});

t.test("publish takes the sites' reports into account", async (t) => {
  const [port = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port, users: null });
  t.teardown(() => mosquitto.end());
  const PUBLISH = ["fleet", "publish", "fleet.yaml"];
  t.jobs = 4;

  void t.test("it sends no version that a site will refuse", async (t) => {
    const ahead = { seen: { fleet: 5_000_000_000, site: null } };
    const { run, documents } = await scriptedFleet(t, mosquitto.url, 2, (site) =>
      site === "0002" ? ahead : {},
    );
    const refused = { code: 1, stderr: /0002 would reject version [\d-]+T[\d:]+Z.*\n.*version: 5000000000/ };
    t.match(await run(...PUBLISH), refused);
    t.match(await run("rollout", "create", "fleet.yaml"), refused);
    t.strictSame(documents, []);
    t.match(await run(...PUBLISH, "--skip", "0002"), { code: 0, stdout: /1 good/ });
  });

  void t.test("it does not send a document signed only with a key that a site does not know", async (t) => {
    const unaware = { trusts: ["0".repeat(32)] };
    const { run } = await scriptedFleet(t, mosquitto.url, 1, () => unaware);
    t.match(await run(...PUBLISH), { code: 1, stderr: /0001 would reject .*\n.*--new-key/ });
  });

  void t.test("it does not exit with 0 if a site refuses the document", async (t) => {
    const problems = [changeProblem("a-document-is-refused", "fleet", "too many apps")];
    const refusal = { state: "refused", seen: { fleet: BASE_VERSION, site: null }, problems } as const;
    const { run } = await scriptedFleet(t, mosquitto.url, 1, (_, { version }) =>
      version > BASE_VERSION ? refusal : {},
    );
    t.match(await run(...PUBLISH), {
      code: 3,
      stdout: /1 failed \(0001\)\n {2}0001: fleet refused: too many apps/,
    });
  });

  void t.test("one of two concurrent changes to the same version is rejected", async (t) => {
    const { run, cwd, documents } = await scriptedFleet(t, mosquitto.url, 1, () => ({}));
    await copyFile(join(cwd, "fleet.yaml"), join(cwd, "other.yaml"));
    const both = await Promise.all([run(...PUBLISH), run("fleet", "publish", "other.yaml")]);
    t.strictSame(both.map(({ code }) => code).sort(), [0, 1]);
    t.equal(documents.length, 1);
  });
});

t.test("new authorities of the broker do not lock the operator out", async (t) => {
  const cwd = t.testdir({});
  const trivet = (...args: readonly string[]) => runTrivet(args, { cwd });
  const old = await issue(cwd, "old", { extensions: [AUTHORITY] });
  const next = await issue(cwd, "next", { extensions: [AUTHORITY] });
  const [port = 0] = await freePorts(1);
  const serve = async (by: typeof old): Promise<Mosquitto> => {
    const { certificate, key } = await issue(cwd, "broker", { by, extensions: [SERVER] });
    const files = { "tls.crt": certificate, "tls.key": key };
    const mosquitto = await Mosquitto.start({
      port,
      config: "fleet",
      files,
      users: { operator: "boss" },
    });
    t.teardown(() => mosquitto.end());
    return mosquitto;
  };
  const mosquitto = await serve(old);
  const { url } = mosquitto;
  const publish = async (authorities: string, ...more: readonly string[]): Promise<string> => {
    await writeFile(join(cwd, "fleet.yaml"), JSON.stringify({ fleet: "shop", broker: { url, authorities } }));
    const login = ["--broker", url.replace("//", "//operator:boss@")];
    const { stdout, stderr } = await trivet("fleet", "publish", "fleet.yaml", "--replace", ...login, ...more);
    return stdout + stderr;
  };
  await trivet("fleet", "init", "shop", "--broker", url, "--broker-ca", `${old.path}.crt`);
  await trivet("site", "create", "0421");

  t.match(await publish(next.certificate), /broker\/authorities.*fleet.json keeps the old ones/s);
  await mosquitto.end();
  await serve(next);
  t.match(
    await publish(next.certificate, "--broker-ca", `${next.path}.crt`),
    /Saved the broker's new CA certificates/,
  );
  t.match(await publish(next.certificate), /Published version/);
});
