import { spawn } from "node:child_process";
import { type Test, t } from "tap";
import { runEtcdctl, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("etcdctl");

t.test("etcdctl works with any node, whichever node leads or dies", async (t) => {
  const { cluster, agents, portOf } = await startEtcdCluster(t);
  const endpoints = agents.map((agent) => `127.0.0.1:${portOf(agent)}`);
  const [first, , last] = endpoints;
  const all = endpoints.join(",");
  const run = (at: string | undefined, args: readonly string[], input = ""): Promise<string> =>
    runEtcdctl([`--endpoints=${at}`, ...args], { input });
  const etcdctl = (...args: readonly string[]): Promise<string> => run(all, args);
  /** Starts a command that runs until it is interrupted. */
  const follow = (t: Test, ...args: readonly string[]) => {
    const child = spawn("etcdctl", [`--endpoints=${last}`, ...args]);
    t.teardown(() => child.kill("SIGKILL"));
    let printed = "";
    child.stdout.on("data", (chunk: Buffer) => {
      printed += chunk;
    });
    const untilPrinted = (pattern: RegExp): Promise<string> =>
      until(`etcdctl prints ${pattern}`, DEADLINE_MS, async () => (pattern.test(printed) ? printed : null));
    return { child, printed: () => printed, untilPrinted };
  };

  await t.test("put, get, del, txn, watch, compaction", async (t) => {
    await etcdctl("put", "shop/begin", "1");
    await run(first, ["put", "shop/a", "one"]);
    t.equal(await run(last, ["get", "shop/a"]), "shop/a\none", "at once, on another node");
    await etcdctl("put", "shop/b", "two");
    t.equal(
      await etcdctl("get", "shop/", "--prefix", "--keys-only", "--order=DESCEND", "--limit=2"),
      "shop/begin\n\nshop/b",
    );
    t.equal(
      await etcdctl("get", "shop/", "--prefix", "--sort-by=MODIFY", "--print-value-only"),
      "1\none\ntwo",
    );
    const watch = follow(t, "watch", "shop/", "--prefix", "--prev-kv", "--rev=3");
    await watch.untilPrinted(/two/);
    const txn = 'value("shop/a") = "one"\n\nput shop/a two\n\nput shop/a three\n\n';
    t.match(await run(all, ["txn"], txn), /^SUCCESS/);
    t.match(await run(all, ["txn"], txn), /^FAILURE/);
    const { header, kvs } = JSON.parse(await etcdctl("get", "shop/a", "-w", "json"));
    t.equal(Buffer.from(kvs[0].value, "base64").toString(), "three");
    t.equal(await etcdctl("get", "shop/a", `--rev=${header.revision - 1}`), "shop/a\ntwo");
    t.equal(await etcdctl("del", "shop/a", "--prev-kv"), "1\nshop/a\nthree");
    const seen = await watch.untilPrinted(/DELETE\n(.*\n){3}/);
    await etcdctl("compaction", String(header.revision));
    // As in etcd, a watch does not wait for its node to catch up. The read does, so both use one node.
    await t.rejects(
      run(last, ["get", "shop/a", `--rev=${header.revision - 1}`]),
      /required revision has been compacted/,
    );
    await t.rejects(run(last, ["watch", "shop/a", "--rev=3"]), /required revision has been compacted/);
    t.strictSame(
      seen.trim().split("\n"),
      [
        "PUT",
        "shop/a",
        "one",
        "PUT",
        "shop/b",
        "two",
        "PUT",
        "shop/a",
        "one",
        "shop/a",
        "two",
        "PUT",
        "shop/a",
        "two",
        "shop/a",
        "three",
        "DELETE",
        "shop/a",
        "three",
        "shop/a",
      ],
      "each change once, in order, with its previous value",
    );
  });

  await t.test("a lease ends with its keys, unless it is kept alive", async (t) => {
    const grant = async (key: string): Promise<string> => {
      const [, lease = ""] = (await etcdctl("lease", "grant", "4")).split(" ");
      await etcdctl("put", key, "life", `--lease=${lease}`);
      return lease;
    };
    const kept = await grant("long");
    await follow(t, "lease", "keep-alive", kept).untilPrinted(/keepalived with TTL\(4\)/);
    const left = await grant("short");
    await follow(t, "watch", "short").untilPrinted(/DELETE/);
    t.match(await etcdctl("lease", "timetolive", left), /already expired/);
    t.match(await etcdctl("lease", "timetolive", kept, "--keys"), /attached keys\(\[long\]\)/);
    t.equal(await etcdctl("lease", "list"), `found 1 leases\n${kept}`);
    await etcdctl("lease", "revoke", kept);
    t.equal(await etcdctl("get", "long"), "");
  });

  for (const [command, name, ...rest] of [
    ["lock", "till"],
    ["elect", "boss", "me"],
  ] as const)
    await t.test(`${command}: the second waits for the first`, async (t) => {
      const holder = follow(t, command, name, ...rest);
      await holder.untilPrinted(/\//);
      const next = follow(t, command, name, ...rest);
      await until(
        "both are queued",
        DEADLINE_MS,
        async () => JSON.parse(await etcdctl("get", name, "--prefix", "-w", "json")).count === 2 || null,
      );
      t.equal(next.printed(), "");
      holder.child.kill("SIGINT");
      t.match(await next.untilPrinted(/\//), `${name}/`);
      // Otherwise its key would expire during a later test, and use up a revision.
      await etcdctl("del", name, "--prefix");
    });

  await t.test("the cluster information commands", async (t) => {
    t.match(await etcdctl("endpoint", "health", "-w", "json"), /"health":true/);
    t.strictSame((await etcdctl("member", "list")).match(/(?<=http:..)[^,]+/g)?.sort(), endpoints.toSorted());
    const statuses = JSON.parse(await etcdctl("endpoint", "status", "-w", "json"));
    t.equal(new Set(statuses.map(({ Status }: { Status: { leader: number } }) => Status.leader)).size, 1);
    // With `--cluster`, etcdctl 3.4 sends a whole URL as the `:authority`, which a strict HTTP/2 server rejects.
    t.equal(
      JSON.parse(await run(`http://${first}`, ["endpoint", "status", "--cluster", "-w", "json"])).length,
      3,
    );
    t.match(await (await fetch(`http://${first}/health`)).json(), { health: "true" });
    t.match(await (await fetch(`http://${first}/version`)).json(), { etcdserver: /^3\.6/ });
  });

  await t.test("the leader is killed repeatedly, and no revision is skipped", async (t) => {
    const revisionOf = async (answer: Promise<string>): Promise<number> =>
      JSON.parse(await answer).header.revision;
    const before = await revisionOf(etcdctl("get", "n", "-w", "json"));
    for (let nth = 1; nth <= 12; nth++) {
      if (nth % 4 === 2) {
        const leader = await cluster.untilLed();
        await leader.kill();
        leader.start();
      }
      t.equal(await revisionOf(etcdctl("put", `n/${nth}`, "x", "-w", "json")), before + nth);
    }
    const { count } = JSON.parse(await etcdctl("get", "n/", "--prefix", "-w", "json"));
    t.equal(count, 12);
  });

  await t.test("one box stays down, and the others restart", async (t) => {
    const [lost, ...others] = cluster.agents;
    await Promise.all(cluster.agents.map((agent) => agent.kill()));
    for (const agent of others) agent.start();
    await cluster.untilLed();
    t.equal(await run(last, ["put", "shop/on", "it goes"]), "OK", `without ${lost?.name}`);
  });
});
