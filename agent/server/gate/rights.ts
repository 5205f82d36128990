import { pbkdf2Sync, timingSafeEqual } from "node:crypto";
import { readFileSync } from "node:fs";
import type { IncomingMessage } from "node:http";
import { parseBackupPath } from "./backup-path.ts";
import { admitSite, readBackupsFile } from "./backup-rights.ts";
import { parseUser } from "./user-name.ts";

/** The rights that Mosquitto's access list cannot express: those at the web server, and a team's at the broker. */

const FLEET = "trivet/1/fleet/[^/]+";
const REGISTRY_PATH =
  /^\/v2\/((?:apps|software)\/[a-z0-9-]+)\/(?:(blobs\/sha256:\w+)|blobs\/uploads\/[\w-]*|manifests\/[\w:-]+|tags\/list)(\?.*)?$/;

/**
 * True if a team may publish or subscribe there. Every user of Mosquitto gets a site's rights, which include the fleet's document and the
 * documents of all apps.
 */
export function isTeamTopic(app: string, action: "publish" | "subscribe", topic: string): boolean {
  const own = [`app/${app}`, "echo"];
  const read = [...own, "apps", `site/[^/]+/(?:online|app/${app})`];
  return new RegExp(`^${FLEET}/(?:${(action === "publish" ? own : read).join("|")})$`).test(topic);
}

/** The URL at which the sites send their metrics. */
const METRICS_PATH = "/api/v1/write";

/** A response for nginx's `auth_request`. nginx passes the headers on, since its own reading of the login might differ from ours. */
interface Verdict {
  readonly status: 204 | 401 | 403 | 500;
  readonly headers?: Readonly<Record<string, string | number>>;
}

/** Decides who may use the registry and the backups, and send metrics. It knows the same users as Mosquitto, from the files in the working directory. */
export class WebRights {
  readonly #hashes: ReadonlyMap<string, string>;
  /** Whoever may publish the fleet's documents may also store software. */
  readonly #operators: ReadonlySet<string>;
  readonly #backups = readBackupsFile("backups.json");

  constructor() {
    const lines = readFileSync("mosquitto.passwd", "utf8").matchAll(/^([^:\n]+):(.*)$/gm);
    const blocks = readFileSync("mosquitto.acl", "utf8").matchAll(
      /^user (\S+)\ntopic readwrite trivet\/1\/fleet\/#$/gm,
    );
    this.#hashes = new Map(Array.from(lines, ([, user = "", hash = ""]) => [user, hash]));
    this.#operators = new Set(Array.from(blocks, ([, user = ""]) => user));
  }

  /** nginx describes the client's request in the headers of its own. */
  judge({ headers }: IncomingMessage, wallMs: number): Verdict {
    const { user, password } = loginOf(headers);
    const { account, expiresMs, app } = parseUser(user);
    if (expiresMs <= wallMs || !matches(password, this.#hashes.get(user))) return { status: 401 };
    const method = `${headers["x-original-method"]}`;
    const uri = `${headers["x-original-uri"]}`;
    const isOperator = this.#operators.has(user);
    const isSite = app === null && !isOperator && !account.endsWith("@") && user !== "collector";
    const allowIf = (isAllowed: boolean): Verdict =>
      isAllowed ? { status: 204, headers: { "trivet-user": user } } : { status: 403 };
    if (uri === METRICS_PATH) return allowIf(isSite && method === "POST");
    if (uri.startsWith("/backups/")) return this.#judgeBackups(user, method, uri);
    if (isOperator) return allowIf(true);
    const [, repository, blob, query] = REGISTRY_PATH.exec(uri) ?? [];
    // A POST with parameters could mount a blob from another app's repository.
    const isMount = method === "POST" && (query ?? headers["content-type"]) !== undefined;
    if (app !== null) return allowIf(repository === `apps/${app}` && method !== "DELETE" && !isMount);
    return allowIf(isSite && method === "GET" && blob !== undefined);
  }

  /** Only the user `operator` may delete backups. The other users of head office run unattended, and have no need to. */
  #judgeBackups(user: string, method: string, uri: string): Verdict {
    const path = parseBackupPath(uri);
    if (this.#backups === null) return { status: 500 };
    const quota = path && (user === "operator" ? "none" : admitSite(this.#backups, user, method, path));
    return quota === null ? { status: 403 } : { status: 204, headers: { "trivet-quota": quota } };
  }
}

function loginOf({ authorization = "" }: IncomingMessage["headers"]): Record<"user" | "password", string> {
  const login = Buffer.from(authorization.replace(/^Basic /, ""), "base64").toString();
  // nginx limits the rate of each header, so a login must have only one spelling.
  const isCanonical = authorization === `Basic ${Buffer.from(login).toString("base64")}`;
  const [, user = "", password = ""] = (isCanonical && /^([^:]*):(.*)$/.exec(login)) || [];
  return { user, password };
}

/** `stored` is `$7$ITERATIONS$SALT$HASH`, Mosquitto's format for PBKDF2 with SHA-512. */
function matches(password: string, stored = ""): boolean {
  const [, iterations, salt = "", encoded = ""] = /^\$7\$(\d+)\$([^$]+)\$([^$]+)$/.exec(stored) ?? [];
  const hash = Buffer.from(encoded, "base64");
  if (hash.length === 0) return false;
  return timingSafeEqual(
    hash,
    pbkdf2Sync(password, Buffer.from(salt, "base64"), Number(iterations), hash.length, "sha512"),
  );
}
