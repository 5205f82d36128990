import { type KeyObject, randomInt } from "node:crypto";
import { mkdir } from "node:fs/promises";
import { homedir } from "node:os";
import { join } from "node:path";
import * as v from "valibot";
import { printNote, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { UNIT_MS } from "../../core/config/duration.ts";
import { integer, NAME, object, type Parsed, parse } from "../../core/config/schema.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { APP_NAME } from "../../protocol/apps/catalog.ts";
import { parseSigningKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import type { BrokerUrl } from "../../protocol/link/broker-url.ts";
import { type Fleet, knownFleet } from "../../server/fleet/fleet-file.ts";
import { SECRETS } from "../../server/fleet/secret-files.ts";
import { findOfficeLogin } from "../../server/fleet/with-broker.ts";
import { teamAccount, usersOf } from "../../server/gate/user-name.ts";
import { takeFreeUser } from "../fleet/broker/take-user.ts";
import { APP_USERS, artifactKeyFlag } from "../fleet/directory/secrets.ts";

const WARNING_MS = 30 * UNIT_MS.d;

/** Holds the blobs of copied images, and a team's locks. Not a constant, because it throws for a user who has no home directory. */
export function cacheDirectory(): string {
  return join(process.env["XDG_CACHE_HOME"] || join(homedir(), ".cache"), "trivet");
}

/** The file that `trivet app key` writes. It is all that a team needs. */
const TEAM_KEY = object({
  fleet: NAME,
  app: APP_NAME,
  name: NAME,
  expiresS: integer(0),
  broker: v.string(),
  authorities: v.nullable(v.string()),
  registry: v.string(),
  /** Null unless the fleet has its own server. */
  password: v.nullable(v.string()),
  /** The public key that signs the catalog, and the team's private key, as PEM. */
  artifactKey: v.string(),
  key: v.string(),
});
export type TeamKey = Parsed<typeof TEAM_KEY>;

/** Whoever runs an `app` command: the operator in the fleet's directory, or a team with its key. */
export interface Publisher {
  /** A team knows no sites, and none of the fleet's other keys. */
  readonly fleet: Fleet;
  /** The only app that a team may ship. Null for the operator. */
  readonly app: string | null;
  /** Recorded in each release. */
  readonly name: string;
  readonly key: KeyObject;
  /** The artifact key may have been replaced since a team got this. */
  readonly artifactKey: KeyObject;
  /** Resolves with a login for the broker that no other command on this machine uses until `held` is disposed. */
  takeLogin(held: AsyncDisposableStack): Promise<BrokerUrl["login"]>;
}

/** Reads the key in `path`, or else the default one. Throws a `UsageError`, or `refused` for a malformed key. */
export function readPublisher(path: string | undefined): Publisher {
  const found = parseJsonObject(
    path === undefined ? (process.env["TRIVET_APP_KEY"] ?? "") : readTextFile(path),
  );
  if (found === null && path === undefined && process.env["TRIVET_APP_KEY"])
    throw new UsageError("TRIVET_APP_KEY must hold the contents of a file from trivet app key");
  if (found === null) return asOperator(knownFleet(), artifactKeyFlag().read(path));
  return asTeam(
    parse(TEAM_KEY, found, (faults) => new UsageError(`This is no key from trivet app key: ${faults}`)),
  );
}

export function asOperator(fleet: Fleet, key: KeyObject): Publisher {
  const login = findOfficeLogin("rollout");
  return {
    fleet,
    app: null,
    name: "operator",
    key,
    artifactKey: key,
    takeLogin: async (held) =>
      fleet.hasServer && login ? { ...login, user: await takeFreeUser(APP_USERS, SECRETS, held) } : login,
  };
}

function asTeam({
  fleet,
  app,
  name,
  expiresS,
  broker,
  authorities,
  registry,
  password,
  ...keys
}: TeamKey): Publisher {
  const expiresMs = 1_000 * expiresS;
  const advice = `The operator renews it with trivet app key ${app} --name ${name}`;
  if (expiresMs <= Date.now()) throw new UsageError(`This key has expired. ${advice}`);
  if (expiresMs < Date.now() + WARNING_MS)
    printNote(`Warning: This key expires on ${new Date(expiresMs).toISOString().slice(0, 10)}. ${advice}.`);
  const users = usersOf({ name: teamAccount(app, name), expiresMs });
  // Jobs on other machines do not see the locks, so each starts with another user.
  const first = randomInt(users.length);
  const unknown = { updates: null, operators: [], grantKey: "", firstArtifactKey: "", grants: [], sites: {} };
  return {
    fleet: { fleet, broker, authorities, registry, hasServer: password !== null, ...unknown },
    app,
    name,
    key: parseSigningKey(keys.key, "The team's key"),
    artifactKey: parseTrustedKey(keys.artifactKey, "The team's key"),
    async takeLogin(held) {
      if (password === null) return null;
      await mkdir(cacheDirectory(), { recursive: true });
      const shuffled = [...users.slice(first), ...users.slice(0, first)];
      return { user: await takeFreeUser(shuffled, cacheDirectory(), held), password };
    },
  };
}
