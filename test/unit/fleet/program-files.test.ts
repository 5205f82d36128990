import { generateKeyPairSync } from "node:crypto";
import { chmod, readdir, stat } from "node:fs/promises";
import t from "tap";
import type { Enrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { sealValue } from "../../../agent/protocol/documents/fleet-document.ts";
import {
  programConfigTexts,
  storeProgramConfigs,
  writeProgramFiles,
} from "../../../agent/services/fleet/programs/program-files.ts";

const enrolment = {
  fleet: "shop",
  site: "0421",
  identity: generateKeyPairSync("ed25519").privateKey,
} as Enrolment;

t.test("writeProgramFiles() removes the files of deleted programs, and nothing else", async (t) => {
  const directory = t.testdir({ "old.json": "{}", "notes.txt": "mine", more: { "till.json": "{}" } });
  await chmod(directory, 0o1777);
  const { mode } = await stat(directory);
  await writeProgramFiles(directory, new Map([["till", "{}\n"]]), enrolment);
  t.strictSame((await readdir(directory)).sort(), ["more", "notes.txt", "till.json"]);
  t.equal((await stat(directory)).mode, mode);
});

t.test("writeProgramFiles() restricts a file's permissions when its value becomes sealed", async (t) => {
  const directory = t.testdir();
  for (const [pin, mode] of [
    ["0000", 0o644],
    [sealValue("0000", enrolment), 0o640],
  ] as const) {
    const site = { fleet: "shop", version: 1, apps: { till: { pin } } };
    await writeProgramFiles(directory, programConfigTexts({ fleet: null, site }, enrolment), enrolment);
    t.equal((await stat(`${directory}/till.json`)).mode & 0o777, mode);
  }
});

const appsOf = (letter: string): Record<string, number> =>
  Object.fromEntries(Array.from({ length: 100 }, (_, nth) => [`${letter}${nth}`, nth]));

t.test(
  "a hundred configurations replace a hundred others, in writes within the store's limits",
  async (t) => {
    const present = Object.keys(appsOf("a")).map((name) => ({ name, body: Buffer.from("1") }));
    const texts = programConfigTexts(
      { fleet: { fleet: "shop", version: 1, apps: appsOf("b") }, site: null },
      enrolment,
    );
    const sizes: number[] = [];
    const objects = {
      list: async () => ({ objects: present }),
      write: async (writes: readonly unknown[]) => sizes.push(writes.length),
    };
    await storeProgramConfigs(objects as unknown as Parameters<typeof storeProgramConfigs>[0], texts);
    t.strictSame(sizes, [100, 100]);
  },
);

t.test("documents that together define too many programs are rejected", (t) => {
  const [fleet, site] = ["a", "b"].map((letter) => ({ fleet: "shop", version: 1, apps: appsOf(letter) }));
  t.throws(() => programConfigTexts({ fleet: fleet ?? null, site: site ?? null }, enrolment), {
    code: "document-refused",
  });
  t.end();
});
