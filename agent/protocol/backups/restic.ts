import { mkdir, rm, writeFile } from "node:fs/promises";
import { setPriority } from "node:os";
import { join } from "node:path";
import * as v from "valibot";
import { integer, object, type Parsed, text } from "../../core/config/schema.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { ProgramError, runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** Runs restic, 0.14 or later. The agent, the root program and the desk all do so through this file. */

/** All that restic needs to reach and decrypt one repository. It is secret. */
export const REPOSITORY_ACCESS = object({
  /** `rest` is restic's own HTTP protocol, which the fleet's server speaks. */
  protocol: v.picklist(["rest", "s3"]),
  /** The repository's URL, with the login before the host. For S3, the parameter `region` is optional. */
  url: text("an http:// or https:// URL", isWebUrl),
  password: v.string(),
  /** The server's CA certificates in PEM, or null for the system's. */
  authorities: v.nullable(v.string()),
  /** The URL of an HTTP proxy, or null. */
  proxy: v.nullable(v.string()),
  /** The limit for uploads and for downloads, or null for none. */
  bytesPerS: v.nullable(integer(1024)),
});
export type RepositoryAccess = Parsed<typeof REPOSITORY_ACCESS>;

export interface ResticOptions {
  /** A private directory on a disk, for restic's cache and temporary files. Only one restic may use it at a time. */
  readonly directory: string;
  readonly cwd?: string;
  /** Reads what restic prints, however long that is. If it rejects, restic is stopped. */
  readonly consume?: (output: AsyncIterable<Uint8Array>) => Promise<unknown>;
  /** Stops restic. Every caller needs a deadline, since restic waits for a stalled server forever. */
  readonly signal: AbortSignal;
}

const REASON_LENGTH_MAX = 300;
const LOWEST_PRIORITY = 19;
/** These commands take no lock, so they also work in a repository that is closed, full or locked. */
const READING = ["snapshots", "restore", "dump", "ls"];

/** Resolves with what restic prints. Rejects with `backup-failed`, whose message has no secret, or with the signal's reason. */
export async function runRestic(
  access: RepositoryAccess,
  args: readonly string[],
  { directory, cwd, consume, signal }: ResticOptions,
): Promise<string> {
  signal.throwIfAborted();
  const temporary = join(directory, "temporary");
  const authorities = join(directory, "ca.crt");
  await rm(temporary, { recursive: true, force: true });
  await mkdir(temporary, { recursive: true, mode: 0o700 });
  if (access.authorities !== null) await writeFile(authorities, access.authorities);
  const kibPerS = Math.floor((access.bytesPerS ?? 0) / 1024);
  const flags = [
    `--cache-dir=${join(directory, "cache")}`,
    "--cleanup-cache",
    "--quiet",
    // Small packs lose little when the link breaks, and need little memory.
    "--pack-size=4",
    `--option=${access.protocol}.connections=2`,
    `--limit-upload=${kibPerS}`,
    `--limit-download=${kibPerS}`,
    ...(access.authorities === null ? [] : [`--cacert=${authorities}`]),
    ...(READING.includes(args[0] ?? "") ? ["--no-lock"] : []),
  ];
  const env = { ...environmentFor(access), TMPDIR: temporary };
  try {
    return await runProgram("restic", [...flags, ...args], {
      timeoutMs: null,
      signal,
      cwd,
      env,
      consume,
      // This lets restic remove its lock.
      stopSignal: "SIGINT",
      onStart: giveWay,
    });
  } catch (error) {
    signal.throwIfAborted();
    if (!(error instanceof ProgramError)) throw error;
    // The error must not become the `cause`, because it may quote the repository's login.
    throw new TrivetError("backup-failed", describeFailure(error, access));
  }
}

/** Restores the directory `name` of a snapshot into `target`, and verifies it. Rejects like `runRestic`. */
export async function restoreDirectory(
  access: RepositoryAccess,
  { snapshot, name, target }: Readonly<Record<"snapshot" | "name" | "target", string>>,
  options: ResticOptions,
): Promise<void> {
  // restic has had this flag since 0.15.
  const sparse = (await runRestic(access, ["restore", "--help"], options)).match(/--sparse\b/) ?? [];
  await runRestic(
    access,
    ["restore", "--verify", ...sparse, `--target=${target}`, `--include=/${name}`, snapshot],
    options,
  );
}

/** Secrets go into the environment, because any user can read a command line. */
function environmentFor({ protocol, url, password, proxy }: RepositoryAccess): NodeJS.ProcessEnv {
  const { origin, pathname, username, password: secret, searchParams } = new URL(url);
  return {
    PATH: process.env["PATH"],
    TZ: "UTC",
    // One core and eager garbage collection leave room for the apps.
    GOMAXPROCS: "1",
    GOGC: "20",
    RESTIC_PASSWORD: password,
    ...(proxy !== null && { HTTPS_PROXY: proxy, HTTP_PROXY: proxy }),
    ...(protocol === "rest"
      ? { RESTIC_REPOSITORY: `rest:${url}` }
      : {
          RESTIC_REPOSITORY: `s3:${origin}${pathname}`,
          AWS_ACCESS_KEY_ID: decodeURIComponent(username),
          AWS_SECRET_ACCESS_KEY: decodeURIComponent(secret),
          AWS_DEFAULT_REGION: searchParams.get("region") ?? undefined,
        }),
  };
}

/** restic must not inherit the agent's precedence over the apps, for the CPU or when memory runs out. A sandbox may forbid either change. */
async function giveWay(pid: number): Promise<void> {
  const lowerPriority = async () => setPriority(pid, LOWEST_PRIORITY);
  await Promise.allSettled([lowerPriority(), writeFile(`/proc/${pid}/oom_score_adj`, "1000")]);
}

/** Returns restic's verdict, without any login. */
function describeFailure({ kind, reason }: ProgramError, { url }: RepositoryAccess): string {
  if (kind === "missing") return "restic is not installed. Run: apt install restic";
  const lines = reason.split("\n");
  const line = lines.findLast((each) => /^(?:Fatal|panic): /.test(each)) ?? lines.at(-1) ?? "";
  const verdict = line
    .replace(/^Fatal: /, "")
    .replace(/\/\/[^/\s]*@/g, "//")
    .replaceAll(new URL(url).password || "\0", "***");
  return `restic failed: ${verdict.slice(0, REASON_LENGTH_MAX)}`;
}
