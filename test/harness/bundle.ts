import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { chmodSync, cpSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { pathToFileURL } from "node:url";
import { projectPath } from "./project.ts";

const directory = mkdtempSync(join(tmpdir(), "trivet-bundle-"));
process.once("exit", () => rmSync(directory, { recursive: true, force: true }));
// Some tests run the program as another user.
chmodSync(directory, 0o755);

/**
 * The program, in a copy of `dist/` outside the checkout. As on a box, it cannot load anything from `node_modules` there. All files of a
 * run share the runner's copy. `npm run fixture` names the `dist/` of another commit in `TEST_DIST`.
 */
export const BUNDLE = process.env["TEST_BUNDLE"] ?? copyBundle();

/** The store's thread as it ships. It starts in half the time that its sources need. */
export const STORE_WORKER = new URL("store-worker.mjs", pathToFileURL(BUNDLE));

function copyBundle(): string {
  cpSync(process.env["TEST_DIST"] ?? projectPath("dist"), join(directory, "dist"), { recursive: true });
  return join(directory, "dist/trivet.mjs");
}

/**
 * The environment for the program. As on a box, it lacks the developer's own settings and CAs. A run starts the program thousands of times,
 * so it has a compile cache. Benchmarks have none, and it would blur V8's coverage.
 */
export function programEnv(): NodeJS.ProcessEnv {
  const inherited = Object.entries(process.env).filter(
    ([name]) => !/^(?:TRIVET_|NODE_EXTRA_CA_CERTS)/.test(name),
  );
  const hasCache = "TEST_BUNDLE" in process.env && !("NODE_V8_COVERAGE" in process.env);
  const NODE_COMPILE_CACHE = hasCache ? join(dirname(BUNDLE), "../compiled") : undefined;
  return { ...Object.fromEntries(inherited), NODE_COMPILE_CACHE };
}

/** The cluster key of all agents of this test file, unless the test gives them another. */
export const KEY = randomBytes(32);
export const KEY_FILE = join(directory, "cluster.key");
writeFileSync(KEY_FILE, KEY.toString("hex"), { mode: 0o600 });

/** Returns a new directory outside the checkout, which exists until this process exits. */
export function newDirectory(prefix: string): string {
  return mkdtempSync(join(directory, `${prefix}-`));
}

/** Builds one package of a release from `dist/`, with its script in `packaging/`. Returns its path, which exists until this process exits. */
export function makePackage(kind: "deb"): string {
  const to = newDirectory(kind);
  execFileSync(process.execPath, [projectPath(`packaging/make-${kind}.mjs`), "--to", to], { stdio: "pipe" });
  return join(to, ...readdirSync(to));
}
