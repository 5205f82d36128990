import { randomUUID } from "node:crypto";
import { globSync, readFileSync, utimesSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { findFixtures, unpack } from "../../fixtures/fixture-files.ts";
import { QUICKLY } from "../../fixtures/fixture-fleet.ts";
import { startServer } from "../../fixtures/fixture-server.ts";
import { type Expected, FixtureShop, IMAGE, inApp } from "../../fixtures/fixture-shop.ts";
import { type Box, eventually, stepsOf } from "../../system/kubernetes/shop.ts";

const SHOW =
  "echo $RELEASE, $SITE, $PASSWORD, $(readlink /data/note), $(stat -Lc %a /data/note), $(cat /data/note)";

function shown(release: number, note: string): string {
  return `${release}, site 0421, hunter2, days/čaj, 640, ${note}`;
}

/** Reads a Secret that no release has, so it can only come from the stored data. */
function readPin(box: Box): Promise<string> {
  return eventually("the Secret", async () =>
    atob(await box.kubectl("get secret pin -o jsonpath={.data.pin}")),
  );
}

for (const { commit, path } of findFixtures("kubernetes.tar.gz"))
  t.test(`this build takes over a Kubernetes box of ${commit}`, async (t) => {
    await using cleanups = new AsyncDisposableStack();
    const shop = await FixtureShop.open(cleanups);
    const { box, blank, desk, directory } = shop;
    unpack(path, directory);
    const read = (name: string) => readFileSync(join(directory, name), "utf8");
    const expected: Expected = JSON.parse(read("expected.json"));
    // A box deletes a kept log a week after its last change.
    for (const log of globSync(join(box.directory, "log/trivet-pods/*/*")))
      utimesSync(log, new Date(), new Date());
    await desk.run("fleet upgrade");
    // The owner's grant has expired if the fixture is over a year old.
    await desk.run("grant create bo");
    await startServer(desk, cleanups, shop.office.enter);
    await shop.boot(box);
    const step = stepsOf(t);

    await step("the app runs with its volume and its Secrets", async (t) => {
      t.equal(await inApp(box, SHOW), shown(2, "only on the box"));
      t.equal(await readPin(box), "4711");
      await box.trivet("key", "export", "--recovery", join(directory, "exported"));
      t.equal(read("exported"), read("recovery-key"));
      const whoami = ["auth", "whoami", "--server=https://127.0.0.1:6443", "--insecure-skip-tls-verify"];
      t.match(
        await box.run(["kubectl", ...whoami, `--token=${expected.token}`]),
        "serviceaccount:default:default",
      );
    });

    await step("the log of a pod that has ended is kept", async (t) => {
      await desk.until("app status notes", /^0421 +ready +2/m);
      t.match(expected.logs, "release 1 is open");
      t.equal(await desk.run("app logs notes --site 0421 --grep", "release 1 is open"), expected.logs);
    });

    await step("the team's key goes back to the first release, and signs a third", async (t) => {
      const team = await shop.team();
      await team.run("app rollback notes 1");
      t.equal(await inApp(box, SHOW), shown(1, "only on the box"));
      await team.write({ "notes.yaml": (await team.read("notes.yaml")).replace('value: "2"', 'value: "3"') });
      await team.run("app deploy notes.yaml report.tar", ...QUICKLY);
      t.equal(await inApp(box, SHOW), shown(3, "only on the box"));
    });

    await step(
      "revoking a person ends her kubeconfig, and an admin's ends all admin kubeconfigs",
      async (t) => {
        const create = async (user: string, role: string) => {
          const file = join(directory, `${randomUUID()}.yaml`);
          writeFileSync(file, await box.trivet("kubeconfig", "--user", user, "--role", role));
          return () =>
            box.kubectl(`--kubeconfig=${file} get pods`).then(
              () => "works",
              ({ message }: Error) => (/This kubeconfig ended/.test(message) ? "ended" : message),
            );
        };
        const revoke = async (name: string, terms: string) => {
          await desk.run(`key create --signing ${name}.key`);
          await desk.run(`grant create ${name} --key ${name}.key.pem ${terms}`);
          await desk.until(`grant revoke ${name}`, /^Revoked the grants/);
        };
        const [ana, di, admin, cy] = await Promise.all([
          create("ana", "edit"),
          create("di", "view"),
          create("admin", "admin"),
          create("cy", "edit"),
        ]);
        const tryAll = () => Promise.all([ana(), di(), admin(), cy()]);
        t.strictSame(await tryAll(), ["works", "works", "works", "works"]);
        await desk.run("site create 0007");
        await revoke("di", "--role admin --sites 0007");
        await revoke("ana", "--role writer");
        await eventually("Ana's kubeconfig has ended", async () => (await ana()) === "ended");
        t.strictSame(await tryAll(), ["ended", "ended", "works", "works"], "Di was no admin here");
        await revoke("ed", "--role admin");
        await eventually("the admin kubeconfig has ended", async () => (await admin()) === "ended");
        t.equal(await cy(), "works");
        const renewed = await create("ana", "admin");
        t.equal(await renewed(), "works", "a new kubeconfig works");
        t.match(await desk.run("--site 0421 kubectl get nodes"), "till-1", "and so does an admin's tunnel");
        const review = {
          apiVersion: "authorization.k8s.io/v1",
          kind: "SubjectAccessReview",
          spec: { user: "coredns", resourceAttributes: { verb: "list", resource: "services" } },
        };
        writeFileSync(join(directory, "review.json"), JSON.stringify(review));
        t.equal(
          await box.kubectl(`create -f ${join(directory, "review.json")} -o jsonpath={.status.allowed}`),
          "true",
          "a user without groups is left to RBAC",
        );
      },
    );

    await step("a blank box gets the image, and restores the Secrets and the volume", async (t) => {
      await box.cutPower();
      await shop.boot(blank);
      await blank.untilImage(IMAGE);
      await inApp(blank, "echo up");
      await desk.until("--site 0421 status", /till-2/);
      await desk.run(`--site 0421 restore ${expected.backupTime} --all --yes`);
      t.equal(await readPin(blank), "4711");
      await eventually(
        "the restored volume",
        async () => (await inApp(blank, SHOW)) === shown(3, "backed up"),
      );
    });
  });
