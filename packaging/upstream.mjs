// Downloads the upstream programs that a release repackages. A file in configs/ lists them. The first download of an archive records
// upstream's checksum in a lock file beside that list, and later ones must match it.
import { createHash } from "node:crypto";
import { chmodSync, copyFileSync, createReadStream, existsSync, readFileSync, writeFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import {
  ARCHITECTURES,
  checkArchitectures,
  fail,
  IS_WATCHED,
  makeDirectory,
  PROJECT,
  run,
  scratchDirectory,
  TO,
} from "./package.mjs";

const DOWNLOAD_MS = 3_600_000;

/**
 * Parses the flags `--arch ARCH`..., `--sources FILE` (default `configs/NAME.json`), `--cache DIR` and `--to DIR`.
 * @param {string} name
 */
export function parseFlags(name) {
  const { values } = parseArgs({
    options: {
      arch: { type: "string", multiple: true, default: ARCHITECTURES },
      sources: { type: "string", default: join(PROJECT, `configs/${name}.json`) },
      cache: { type: "string", default: join(PROJECT, "node_modules/.cache", name) },
      to: TO,
    },
  });
  checkArchitectures(values.arch);
  return values;
}

/**
 * Unpacks the verified archives of `sources` into one directory, and resolves with its path. A download that is no archive is a program,
 * and keeps its name. `arch` is spelled as upstream does.
 * @param {string} arch
 * @param {{ sources: string, cache: string }} options
 */
export async function unpackUpstream(arch, { sources, cache }) {
  const unpacked = scratchDirectory();
  const lockFile = sources.replace(/(\.json)?$/, ".lock.json");
  for (const { version, url, checksum, checksums = `${url}.${checksum}` } of JSON.parse(
    readFileSync(sources, "utf8"),
  )) {
    const [archive, list] = [url, checksums].map((each) =>
      each.replaceAll("VERSION", version).replaceAll("ARCH", arch),
    );
    const path = await download(
      { url: archive, list, algorithm: checksum },
      makeDirectory(cache, version),
      lockFile,
    ).catch((error) => {
      const without = `npm run release -- --without ${basename(sources, ".json")}`;
      return fail(
        `${error.message}\nTo download from a mirror, change the URLs in ${sources}. To leave this package out, run: ${without}`,
      );
    });
    if (path.endsWith("gz")) run("tar", "--no-same-owner", "-xzf", path, "-C", unpacked);
    else {
      chmodSync(path, 0o755);
      copyFileSync(path, join(unpacked, basename(path)));
    }
  }
  return unpacked;
}

/**
 * Resolves with the path of the verified archive. `list` is the URL at which upstream publishes its checksum.
 * @param {{ url: string, list: string, algorithm: string }} options
 * @param {string} directory
 * @param {string} lockFile
 */
async function download({ url, list, algorithm }, directory, lockFile) {
  const path = join(directory, basename(url));
  const key = `${basename(directory)}/${basename(url)}`;
  const lock = existsSync(lockFile) ? JSON.parse(readFileSync(lockFile, "utf8")) : {};
  const wanted = lock[key] ?? findChecksum(await (await get(list)).text(), basename(url));
  const isIntact = async () => {
    const hash = createHash(algorithm);
    for await (const chunk of createReadStream(path)) hash.update(chunk);
    return hash.digest("hex") === wanted;
  };
  if (!existsSync(path) || !(await isIntact())) {
    await writeFile(path, withProgress(basename(url), await get(url))).catch((error) =>
      cannotDownload(url, error),
    );
    const origin = key in lock ? `in ${lockFile}` : "that upstream has published";
    if (!(await isIntact())) fail(`${url} does not match the checksum ${origin}, so no package was built.`);
  }
  writeFileSync(lockFile, `${JSON.stringify({ ...lock, [key]: wanted }, null, 2)}\n`);
  return path;
}

/**
 * Kubernetes publishes only the digits. The others publish lines of a checksum and a file name.
 * @param {string} text
 * @param {string} name
 */
function findChecksum(text, name) {
  const lines = text.split("\n").map((line) => line.trim().split(/\s+/));
  return (lines.find(([, file]) => file === name) ?? lines[0])?.[0];
}

/** @param {string} url */
async function get(url) {
  // The build blocks between two downloads, so it would not notice that the server has closed an idle connection.
  const options = { headers: { connection: "close" }, signal: AbortSignal.timeout(DOWNLOAD_MS) };
  const response = await fetch(url, options).catch((error) => cannotDownload(url, error));
  return response.ok ? response : cannotDownload(url, new Error(`${response.status}`));
}

/**
 * @param {string} url
 * @param {Error} error
 * @returns {never}
 */
function cannotDownload(url, error) {
  throw new Error(`Cannot download ${url}: ${(error.cause instanceof Error ? error.cause : error).message}`);
}

/**
 * Yields the body, and shows a person how much of it has arrived.
 * @param {string} name
 * @param {Response} response
 */
async function* withProgress(name, { headers, body }) {
  const toMib = (/** @type {number} */ bytes) => Math.ceil(bytes / 2 ** 20);
  const total = headers.has("content-length") ? ` of ${toMib(Number(headers.get("content-length")))}` : "";
  let bytes = 0;
  for await (const chunk of body ?? []) {
    const before = toMib(bytes);
    bytes += chunk.length;
    if (IS_WATCHED && toMib(bytes) > before) process.stderr.write(`\r${name}: ${toMib(bytes)}${total} MiB`);
    yield chunk;
  }
  if (IS_WATCHED) process.stderr.write("\n");
}
