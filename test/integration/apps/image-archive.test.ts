import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { packTar } from "modern-tar";
import t, { type Test } from "tap";
import { pinImages } from "../../../agent/desk/apps/images.ts";

/** Reads an archive that has only this file. No pod uses it, so no image is copied. */
async function readArchive(t: Test, name: string, body: string): Promise<unknown> {
  const path = join(t.testdir(), "till.tar");
  await writeFile(path, await packTar([{ header: { name, size: Buffer.byteLength(body) }, body }]));
  return pinImages([], [path], ["amd64"]);
}

const CASES = [
  ["manifest.json", '[{"RepoTags":null},{"RepoTags":["till:1"],"Layers":[]}]', /No pod uses an image/],
  ["index.json", '{"manifests":[{"digest":"sha256:0","annotations":{"a":"b"}}]}', /No pod uses an image/],
  [
    "manifest.json",
    '{"name":"a web app"}',
    /not an image archive \(in manifest.json, the content must be a list/,
  ],
  ["manifest.json", "[{", /not an image archive \(in manifest.json, the content must be JSON\)/],
  ["index.json", "{}", /not an image archive \(in index.json, `manifests` is missing/],
] as const;

for (const [name, body, message] of CASES)
  t.test(`pinImages() checks the ${name} ${body}`, async (t) => {
    await t.rejects(readArchive(t, name, body), message);
  });
