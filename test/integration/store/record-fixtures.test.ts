import { globSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { t } from "tap";
import { APP_RECORD } from "../../../agent/services/apps/site/app-record.ts";
import { parseRoster } from "../../../agent/services/kubernetes/node/roster.ts";
import { parseState as parseUpdateState } from "../../../agent/services/update/site-state.ts";
import { findFixtures, unpack } from "../../fixtures/fixture-files.ts";

/** A stored value begins with the object's UID. */
const UID_BYTES = 36;

const parseAppState = (body: Uint8Array) => APP_RECORD.parse(body);

/** `prefix` is the start of the objects' keys, in which a NUL ends the kind and another the namespace. */
const RECORDS = [
  {
    archive: "kubernetes.tar.gz",
    prefix: "kubernetes\0\0roster",
    parse: (body: Uint8Array) => parseRoster({ body }),
  },
  { archive: "kubernetes.tar.gz", prefix: "app\0\0state.", parse: parseAppState },
  { archive: "fleet.tar.gz", prefix: "app\0\0state.", parse: parseAppState },
  { archive: "fleet.tar.gz", prefix: "update\0\0state", parse: parseUpdateState },
];

function readBodies(path: string, prefix: string): readonly Buffer[] {
  using database = new DatabaseSync(path);
  const rows = database.prepare("SELECT key, value FROM _trivet_object").all();
  return rows
    .filter((row) =>
      Buffer.from(row["key"] as Uint8Array)
        .toString()
        .startsWith(prefix),
    )
    .map((row) => Buffer.from(row["value"] as Uint8Array).subarray(UID_BYTES));
}

for (const { archive, prefix, parse } of RECORDS)
  for (const { commit, path } of findFixtures(archive))
    t.test(`the records ${prefix.replaceAll("\0", "/")} in ${commit}'s ${archive} open whole`, async (t) => {
      const directory = t.testdir();
      unpack(path, directory);
      const databases = globSync("**/state.db", { cwd: directory });
      const bodies = databases.flatMap((file) => readBodies(join(directory, file), prefix));
      t.not(bodies.length, 0);
      for (const body of bodies) {
        const parsed = parse(body);
        t.strictSame(parsed, { ...parsed, ...JSON.parse(body.toString()) });
      }
    });
