import {
  appendFileSync,
  mkdirSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { Readable } from "node:stream";
import * as fc from "fast-check";
import { t } from "tap";
import { splitLines } from "../../../agent/platform/async/split-lines.ts";
import { APP_BYTES_MAX, KEPT_MS, linkLogs, pruneLogs } from "../../../agent/privileged/addons/log-keeper.ts";
import { searchKeptLogs } from "../../../agent/privileged/kubernetes-host/kept-logs.ts";
import { toTarget } from "../../../agent/services/kubernetes/node/metrics-export.ts";
import { grep } from "../../../agent/services/logs/grep.ts";
import { type LogQuery, LogSearch, mergeLines } from "../../../agent/services/logs/log-search.ts";
import { SEED } from "../../harness/parameter.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const ALL: LogQuery = { afterMs: 0, untilMs: Number.MAX_SAFE_INTEGER, grep: "", tail: 10_000 };
const MIB = 1024 * 1024;
const line = (atMs: number, text = `${atMs}`) => ({ atMs, source: "pod/app", text });
const cri = (atMs: number, text: string) =>
  `${new Date(atMs).toISOString().replace("Z", "123456Z")} stdout F ${text}\n`;

function write(path: string, text: string): string {
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, text);
  return path;
}

t.test("a result has at most a megabyte", async (t) => {
  const search = new LogSearch(ALL);
  search.keep(Array.from({ length: 1_000 }, (_, nth) => line(nth + 1, "x".repeat(9_993))));
  t.match(search.result, { isCut: true, lines: { length: 100 } });
});

t.test("splitLines() splits only at line feeds, and bounds a line", async (t) => {
  const split = async (...chunks: readonly Buffer[]) => {
    const lines = [];
    for await (const each of splitLines(Readable.from(chunks), 10)) lines.push(each);
    return lines;
  };
  const bytes = Buffer.from("a\u2028b\r\n\nc\ntorn");
  t.strictSame(await split(bytes.subarray(0, 2), bytes.subarray(2)), ["a\u2028b\r", "", "c"]);
  await t.rejects(split(Buffer.alloc(11)), { code: "too-large" });
});

t.test("mergeLines() leaves no hidden gap before a result that was cut", async (t) => {
  const quiet = [line(1), line(8)];
  const noisy = [line(7), line(9)];
  t.strictSame(
    mergeLines(
      [
        { lines: quiet, isCut: false },
        { lines: noisy, isCut: true },
      ],
      10,
    ),
    {
      lines: [line(7), line(8), line(9)],
      isCut: true,
    },
  );
});

t.test("a log is kept through a rotation and its pod's deletion, and is linked once", async (t) => {
  const [pods, kept] = ["pods", "kept"].map((name) => join(t.testdirName, name)) as [string, string];
  t.testdir();
  const path = write(join(pods, "till_web-1_uid/web/0.log"), cri(1_000, "first"));
  t.match(linkLogs(pods, kept), { hasLinked: true });
  appendFileSync(path, cri(2_000, "second"));
  renameSync(path, `${path}.20270104-031200`);
  write(
    path,
    `${cri(3_000, "third")}\0\0\0${cri(4_000, "after a power cut")}2027-01-04T03:12:00Z stdout F torn`,
  );
  linkLogs(pods, kept);
  t.match(linkLogs(pods, kept), { hasLinked: false });
  rmSync(pods, { recursive: true });
  const found = await searchKeptLogs(join(kept, "till"), ALL);
  t.strictSame(
    found?.lines.map(({ source, text }) => `${source} ${text}`),
    ["first", "second", "third", "after a power cut"].map((text) => `web-1/web ${text}`),
  );
  t.equal(await searchKeptLogs(join(kept, "other"), ALL), null);
});

t.test("searchKeptLogs() finds what a search of all lines would", async (t) => {
  const directory = t.testdir();
  const all = Array.from({ length: 6_000 }, (_, nth) => line(nth + 1, `${nth} ${"é".repeat(nth % 300)}.`));
  for (const nth of [0, 1, 2]) {
    const own = all.filter(({ atMs }) => atMs % 3 === nth);
    write(join(directory, `app_pod_${nth}.log`), own.map(({ atMs, text }) => cri(atMs, text)).join(""));
  }
  const time = fc.integer({ min: 0, max: all.length });
  const queries = fc.record({
    afterMs: time,
    untilMs: time,
    grep: fc.constantFrom("", "7 "),
    tail: fc.integer({ min: 1, max: 3_000 }),
  });
  const property = fc.property(queries, async (query) => {
    const wanted = all.filter(
      ({ atMs, text }) => atMs > query.afterMs && atMs <= query.untilMs && text.includes(query.grep),
    );
    const expected = { lines: wanted.slice(-query.tail), isCut: wanted.length > query.tail };
    return JSON.stringify(await searchKeptLogs(directory, query)) === JSON.stringify(expected);
  });
  await t.resolves(fc.assert(property, { seed: SEED, numRuns: 30 }));
});

t.test("grep()", async (t) => {
  const find = async (pattern: string, ...texts: readonly string[]) => {
    const found = await grep(
      pattern,
      texts.map((text) => ({ text })),
      AbortSignal.timeout(DEADLINE_MS),
    );
    return found.map(({ text }) => text);
  };
  t.strictSame(await find("^érror\\W", "Érror: a", "no\nérror!", "\0", "ÉRROR b"), ["Érror: a", "ÉRROR b"]);
  t.strictSame(await find("Error", "Error", "error"), ["Error"], "a capital letter makes case matter");
  t.strictSame(await find(".*refused", ...Array(60).fill("a".repeat(6_000)), "refused"), ["refused"]);
  for (const pattern of ["(", "\0"]) await t.rejects(find(pattern), { code: "bad-parameter" });
  await t.rejects(find("(a+)+$", `${"a".repeat(60)}!`), { code: "bad-parameter" });
});

t.test("pruneLogs() takes from the noisy container of the noisy app, and deletes old files", async (t) => {
  const directory = t.testdir({ "notes.tgz": "a stray file" });
  const nowMs = Date.now();
  const add = (name: string, bytes: number, ageMs: number): void => {
    const path = write(join(directory, name), "x".repeat(bytes));
    utimesSync(path, new Date(nowMs - ageMs), new Date(nowMs - ageMs));
  };
  const list = () => ["shop", "till"].flatMap((app) => readdirSync(join(directory, app)).sort());
  add("till/web_ancient_1.log", 1, KEPT_MS + 1_000);
  add("till/web_crashed_1.log", MIB, 9_000);
  add("shop/db_crashed_1.log", MIB, 9_000);
  for (const nth of [1, 2, 3, 4]) add(`shop/noise_pod_${nth}.log`, APP_BYTES_MAX / 4, 5_000 - 1_000 * nth);
  await pruneLogs(directory, Infinity, nowMs);
  const noise = [2, 3, 4].map((nth) => `noise_pod_${nth}.log`);
  t.strictSame(list(), ["db_crashed_1.log", ...noise, "web_crashed_1.log"]);
  await pruneLogs(directory, 3 * MIB, nowMs);
  t.strictSame(list(), ["db_crashed_1.log", "web_crashed_1.log"]);
});

t.test("the reason for a crash survives a burst that exceeds the app's limit", async (t) => {
  const directory = t.testdir();
  const burst = cri(1_000, "retry".repeat(200)).repeat(APP_BYTES_MAX / 1_000);
  const path = write(join(directory, "till/web_pod_1.log"), burst + cri(2_000, "FATAL"));
  await pruneLogs(directory, Infinity, Date.now());
  t.ok(512 * statSync(path).blocks < APP_BYTES_MAX / 3);
  const found = await searchKeptLogs(join(directory, "till"), { ...ALL, grep: "^(?!(retry)+$)" });
  t.strictSame(found?.lines, [{ atMs: 2_000, source: "pod/web", text: "FATAL" }]);
});

t.test("toTarget() gives the site's login only to the fleet's server, over TLS", async (t) => {
  const fleet = {
    site: "0421",
    broker: "mqtts://hq:8883",
    password: "own",
    authorities: "CA",
    proxy: "http://a:b,c@proxy:3128",
  };
  const to = (url: string) => toTarget(new URL(url), fleet, "trivet");
  t.match(to("https://hq:8443/api/v1/write"), {
    login: { user: "0421", password: "own" },
    authorities: "CA",
  });
  for (const url of ["http://hq/write", "https://other/write"])
    t.has(to(url), { login: null, authorities: null });
  t.strictSame(to("https://ana:a%20b@other/write?a=1,2"), {
    url: "https://other/write?a=1%2c2",
    site: "0421",
    login: { user: "ana", password: "a b" },
    authorities: null,
    proxy: "http://a:b%2cc@proxy:3128/",
  });
});
