import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import t from "tap";
import { parameter } from "../../harness/parameter.ts";
import { readSnapshot } from "../../harness/store/copy-snapshot.ts";
import { entry, StoreNode } from "../../harness/store/store-node.ts";

const script = fileURLToPath(new URL("./install-child.ts", import.meta.url));
/** `install-crash.test.ts` covers every call, so only the long form kills the process at each one. */
const STEP = parameter("STEP", 4);

const insert = (index: number) => entry(index, [`INSERT INTO t VALUES (${index}, hex(randomblob(300)))`]);
const log = [entry(1, ["CREATE TABLE t (a, b)"]), ...Array.from({ length: 60 }, (_, nth) => insert(nth + 2))];

t.test(
  "install() killed at any point leaves databases that continue from the old state or the new one",
  async (t) => {
    const root = await mkdtemp(join(tmpdir(), "trivet-install-"));
    t.teardown(() => rm(root, { recursive: true }));
    const [source, target, whole] = await Promise.all([
      StoreNode.create(),
      StoreNode.create(),
      StoreNode.create(),
    ]);
    for (const node of [source, target, whole]) t.teardown(() => node.remove());
    await source.store.apply(log.slice(0, 50));
    await whole.store.apply(log);
    const expected = await whole.dump();
    const snapshot = await source.store.openSnapshot();
    await writeFile(join(root, "manifest.json"), JSON.stringify(snapshot));
    for (const { name } of snapshot.files)
      await writeFile(join(root, name), await readSnapshot(snapshot, name));
    await snapshot.close();
    await target.store.apply(log.slice(0, 10));
    // From now on nothing is written, so a copy of the open files is what a killed process leaves.
    await target.commit();
    const old = join(root, "old");
    await cp(target.directory, old, { recursive: true });

    const outcomes = new Set<number>();
    let total = Number.POSITIVE_INFINITY;
    for (let killAt = 1; killAt <= total; killAt += STEP) {
      const directory = join(root, `killed-${killAt}`);
      await cp(old, directory, { recursive: true });
      const child = spawn(process.execPath, [script, directory, root, String(killAt)], {
        stdio: ["ignore", "pipe", "inherit"],
      });
      let output = "";
      child.stdout.on("data", (text) => {
        output += text;
      });
      const [, signal] = await once(child, "close");
      t.equal(signal, "SIGKILL");
      if (output !== "") total = Number(output);

      const node = await StoreNode.open(directory);
      const { applied, pendingInstall } = node.store;
      outcomes.add(applied.index);
      if (applied.index < 50) t.ok(applied.index <= 10, `the old state at ${applied.index}`);
      if (applied.index < 50) t.equal(pendingInstall, null);
      await node.store.apply(log.slice(applied.index));
      t.same(await node.dump(), expected, `killed at ${killAt}: continued from ${applied.index}`);
      await node.remove();
    }
    t.ok(outcomes.has(50) && outcomes.size > 1, [...outcomes].join(" "));
  },
);
