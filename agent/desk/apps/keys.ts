import { generateKeyPairSync, type KeyObject } from "node:crypto";
import {
  type FlagSpec,
  type ParsedArguments,
  parseChoice,
  printResult,
  UsageError,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { APP_ROLES, type CatalogEntry } from "../../protocol/apps/catalog.ts";
import { isSecret, listSealed } from "../../protocol/apps/placeholders.ts";
import { seal } from "../../protocol/keys/sealing.ts";
import { formatKeyLine, parseTrustedKey } from "../../protocol/keys/signature.ts";
import { FLEET_FILE, type Fleet, knownFleet, knownSite, toText } from "../../server/fleet/fleet-file.ts";
import { publicPem } from "../../server/fleet/with-broker.ts";
import { recordAtDesk } from "../fleet/directory/desk-log.ts";
import { artifactKeyFlag, newPassword, SEALING_KEY, SECRET_MODE } from "../fleet/directory/secrets.ts";
import { assertServerPresent, COPY_SERVER, setTeamLogin } from "../fleet/directory/server.ts";
import { readSecret } from "../fleet/publish.ts";
import { assertAllowed } from "./contents.ts";
import { findEntry } from "./deploy.ts";
import type { PublishedApp } from "./published-app.ts";
import { type Session, withSession } from "./session.ts";
import { asOperator, type TeamKey } from "./shipper.ts";

const DEFAULT_NAME = "team";
const DAYS = durationFlag({
  name: "days",
  doc: "how long the key is valid",
  default: "365d",
  maxMs: 3_650 * 86_400_000,
  bareUnit: "d",
});

export const KEY_FLAGS: readonly FlagSpec[] = [
  {
    name: "name",
    placeholder: "NAME",
    doc: `tells a team's keys apart; a key with the same name is replaced (default ${DEFAULT_NAME})`,
  },
  { name: "revoke", doc: "revoke the key with this name. What it has shipped keeps running" },
  DAYS,
];

export const LIMIT_FLAGS: readonly FlagSpec[] = [
  {
    name: "role",
    placeholder: `none|${APP_ROLES.join("|")}`,
    doc: "the app's highest role in the site's SQL (default: as before, or none)",
  },
  {
    name: "host",
    placeholder: "PATTERN",
    isList: true,
    doc: "a host name that the app's Ingresses may use, where * stands for any text; repeatable (default: as before, or APP.*)",
  },
];

/** Makes or revokes a team's key. Only the operator can, in the fleet's directory. */
export function key(args: ParsedArguments): Promise<void> {
  const fleet = knownFleet();
  const name = args.text("name") ?? DEFAULT_NAME;
  if (plainName.parse(name) === undefined) throw new UsageError(`--name: ${plainName.allowed}`);
  assertServerPresent(fleet);
  const act = async (session: Session): Promise<void> => {
    const app = await session.open(
      args.operand,
      args.has("revoke") ? undefined : findEntry(session, args.operand, args),
    );
    const known = app.entry.team?.keys ?? [];
    const keys = known.filter((each) => each.name !== name && 1_000 * each.expiresS > Date.now());
    const entry = keys.length < known.length ? app.withdrawn : app.entry;
    if (!args.has("revoke"))
      return createKey(session, app, name, { ...entry, team: { ...readLimits(app, args), keys } }, args);
    if (!entry.team || !known.some((each) => each.name === name))
      throw new UsageError(`${app.name} has no key ${name}. To list the keys, run trivet app list`);
    await recordAtDesk("app key revoked", { app: app.name, name });
    await session.publishCatalog({ [app.name]: { ...entry, team: { ...entry.team, keys } } });
    if (fleet.hasServer) await setTeamLogin(fleet.fleet, app.name, name, null);
    printResult(args, { app: app.name, name }, [
      `Revoked the key ${name} of ${app.name}. What it has shipped keeps running, so check trivet app history ${app.name}.`,
      fleet.hasServer ? COPY_SERVER : "Also remove its logins from your broker and your registry.",
    ]);
  };
  return withSession(args, act, asOperator(fleet, artifactKeyFlag().read(args.text("key"))));
}

function readLimits({ name, entry: { team, tables } }: PublishedApp, args: ParsedArguments) {
  if (tables) return { role: null, hosts: [] };
  const role = parseChoice(args, "role", ["none", ...APP_ROLES] as const) ?? team?.role ?? null;
  return {
    role: role === "none" ? null : role,
    hosts: args.has("host") ? args.list("host") : (team?.hosts ?? [`${name}.*`]),
  };
}

async function createKey(
  session: Session,
  app: PublishedApp,
  name: string,
  entry: Required<Pick<CatalogEntry, "team">> & CatalogEntry,
  args: ParsedArguments,
) {
  const { document } = app;
  const { fleet, broker, authorities, registry, hasServer } = session.shipper.fleet;
  if (entry.namespace === "default")
    throw new UsageError("Every `writer` may edit the namespace default, so it cannot belong to a team");
  // From now on the sites apply every release of this app with the team's rights, also the one that is running.
  const running = app.entry.team
    ? null
    : document.all.release && (await app.readRelease(document.all.release));
  if (running) assertAllowed(running.objects, entry);
  const { privateKey } = generateKeyPairSync("ed25519");
  const expiresS = Math.ceil((Date.now() + DAYS.readMs(args)) / 1_000);
  const password = hasServer ? newPassword() : null;
  const keys = [...entry.team.keys, { name, key: formatKeyLine(privateKey), expiresS }];
  const content: TeamKey = {
    fleet,
    app: app.name,
    name,
    expiresS,
    broker,
    authorities,
    registry: registry ?? "",
    password,
    artifactKey: publicPem(session.shipper.key),
    key: `${privateKey.export({ type: "pkcs8", format: "pem" })}`,
  };
  const file = `${app.name}-${name}.key`;
  await recordAtDesk("app key created", { app: app.name, name, role: entry.team.role });
  await session.publishCatalog({ [app.name]: { ...entry, team: { ...entry.team, keys } } });
  if (password !== null) await setTeamLogin(fleet, app.name, name, { password, expiresMs: 1_000 * expiresS });
  await replaceFileAt(file, toText(content), SECRET_MODE);
  const until = new Date(1_000 * expiresS).toISOString().slice(0, 10);
  const limits = entry.tables
    ? [`Wrote ${file}. It can publish only ${entry.tables.join(", ")}, until ${until}.`]
    : [
        `Wrote ${file}. It can deploy only ${app.name}, into the namespace ${entry.namespace}, until ${until}.`,
        `The app's SQL role is ${entry.team.role ?? "none"}, and its Ingresses may use ${entry.team.hosts.join(", ")}.`,
      ];
  printResult(args, { app: app.name, name, file, expiresS }, [
    ...limits,
    "The file is a secret. The team passes it with --key, or puts its contents into TRIVET_APP_KEY.",
    hasServer ? COPY_SERVER : "The team also needs logins for your broker and your registry.",
  ]);
}

/** Encrypts a secret from stdin for one app, and prints the placeholder that stands for it. */
export async function sealSecret(args: ParsedArguments): Promise<void> {
  const plain = await readSecret(`trivet app seal ${args.operand}`);
  const site = args.text("for-site");
  const sealed = await withSession(args, async (session) => {
    const { fleet } = session.shipper;
    const app = await session.open(args.operand, findEntry(session, args.operand, args));
    if (site !== undefined && session.shipper.app !== null)
      throw new UsageError("Only the operator has the keys of single sites");
    const key =
      site === undefined
        ? app.sealingKey
        : parseTrustedKey(fleet.sites[knownSite(fleet, site)]?.key ?? "", FLEET_FILE);
    return seal(plain, key, { fleet: fleet.fleet, app: app.name });
  });
  const placeholder = `\${sealed:${sealed}}`;
  printResult(args, { placeholder }, placeholder);
}

/** Replaces the sealing key, and lists the secrets that whoever had the old one can read. An interrupted run can be repeated. */
export function rekeySealing(args: ParsedArguments): Promise<void> {
  const fleet = knownFleet();
  const act = async (session: Session): Promise<void> => {
    const next = generateKeyPairSync("ed25519").privateKey.export({ type: "pkcs8", format: "pem" });
    const pems = `${next}${readTextFile(SEALING_KEY)}`;
    await recordAtDesk("key replaced", { key: "sealing" });
    await replaceFileAt(SEALING_KEY, pems, SECRET_MODE);
    await session.sendSealingKeys();
    await session.publishCatalog({});
    const secrets = [];
    for (const name of session.names) secrets.push(...(await listSecrets(await session.open(name))));
    printResult(args, { secrets }, [
      `Replaced ${SEALING_KEY}, and sent it to the sites. Back it up, and pass it on to any other desk.`,
      secrets.length > 0
        ? "Whoever has the old key can read these. Change each secret, encrypt it with trivet app seal, and deploy its app:"
        : "No app has a secret.",
      ...secrets.map((line) => `    ${line}`),
    ]);
  };
  return withSession(args, act, asOperator(fleet, artifactKeyFlag("artifact-key").read()));
}

async function listSecrets(app: PublishedApp): Promise<readonly string[]> {
  const { all, sites, rollout } = app.document;
  const found = new Set<string>();
  for (const { release: id } of [all, ...Object.values(sites), ...(rollout ? [rollout.target] : [])]) {
    const { objects = [], siteValues = {} } = (id && (await app.readRelease(id))) ?? {};
    for (const object of objects)
      if (isSecret(object) || listSealed(object).length > 0)
        found.add(`${object.kind} ${object.metadata.name}`);
    for (const values of [siteValues.values ?? {}, ...(siteValues.rules ?? []).map(({ set }) => set)])
      for (const [name, value] of Object.entries(values))
        if (listSealed(value).length > 0) found.add(`the value ${name}`);
  }
  return Array.from(found, (what) => `${app.name}: ${what}`);
}

/** Signs the catalog with the artifact key's successor. `fleet` has the succession. Resolves with a name for each document that stays valid. */
export function handOverCatalog(
  args: ParsedArguments,
  fleet: Fleet,
  old: KeyObject,
  next: KeyObject,
): Promise<readonly string[]> {
  const act = async (session: Session): Promise<readonly string[]> => {
    const apps = [];
    for (const name of session.names) apps.push(await session.open(name));
    if (apps.length > 0)
      await session.publishCatalog(Object.fromEntries(apps.map((app) => [app.name, app.withdrawn])), next);
    return apps.flatMap(({ name, document: { latest } }) =>
      latest ? `the app ${name} up to release ${latest.number}` : [],
    );
  };
  return withSession(args, act, asOperator(fleet, old));
}
