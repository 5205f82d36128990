import { existsSync } from "node:fs";
import { mkdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { type Output, UsageError } from "../../cli/command.ts";
import { writeSigningKey } from "../../cli/commands/key.ts";
import { UNIT_MS } from "../../core/config/duration.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { formatKeyLine } from "../../protocol/keys/signature.ts";
import { FLEET_FILE, type Fleet, writeFleet } from "../../server/fleet/fleet-file.ts";
import {
  COLLECTOR_KEY,
  OFFICE_USERS,
  passwordPath,
  REGISTRY_LOGIN_FILE,
  SECRETS,
} from "../../server/fleet/secret-files.ts";
import { publicPem } from "../../server/fleet/with-broker.ts";
import { DESK_LOG } from "./directory/desk-log.ts";
import { DOCUMENT_FILE, formatYaml } from "./directory/document-file.ts";
import { SCHEMA_COMMENT, SCHEMA_FILE, writeEditorSchema } from "./directory/editor-schema.ts";
import {
  artifactKeyFlag,
  FLEET_KEY,
  GRANT_KEY,
  newPassword,
  OWN_GRANT,
  OWN_KEY,
  SEALING_KEY,
  SECRET_MODE,
} from "./directory/secrets.ts";
import { writeServer } from "./directory/server.ts";
import { SERVER } from "./directory/server-templates.ts";
import { issueGrant } from "./grants.ts";

/** The person who creates the fleet is an admin of all sites for this long. */
const FIRST_GRANT_MS = 365 * UNIT_MS.d;

/** The servers of an operator who already has some. */
export interface OwnServers {
  readonly servers: Pick<Fleet, "broker" | "authorities" | "registry" | "updates">;
  /** The `USER:PASSWORD` with which the sites download from the registry. */
  readonly registryLogin: string | null;
}

export interface InitRequest {
  readonly name: string;
  /** A string is the host of a new server. */
  readonly where: string | OwnServers;
}

/** Makes the working directory the directory of a new fleet. If it throws, it leaves nothing behind. */
export async function init({ name, where }: InitRequest): Promise<Output> {
  const hasServer = typeof where === "string";
  const directories = hasServer ? [SECRETS, SERVER] : [SECRETS];
  if (existsSync(FLEET_FILE))
    throw new UsageError(
      `This directory already has ${FLEET_FILE}. Create each fleet in a directory of its own`,
    );
  const taken = directories.filter((path) => existsSync(path)).join(" and ");
  if (taken !== "")
    throw new UsageError(
      `This directory already has ${taken}, but no ${FLEET_FILE}. Use another directory, or remove ${taken} if an interrupted run has left that behind`,
    );
  // An operator may have written the document first.
  const created = [
    ...directories,
    ...[DOCUMENT_FILE, SCHEMA_FILE, DESK_LOG].filter((path) => !existsSync(path)),
  ];
  try {
    for (const directory of directories) await makePrivateDirectory(directory);
    const operators = [publicPem(await writeSigningKey(FLEET_KEY.defaultPath))];
    const firstArtifactKey = publicPem(await writeSigningKey(artifactKeyFlag().defaultPath));
    await writeSigningKey(SEALING_KEY);
    await rm(`${SEALING_KEY}.pem`);
    const login = hasServer ? null : where.registryLogin;
    if (login) await replaceFileAt(REGISTRY_LOGIN_FILE, `${login}\n`, SECRET_MODE);
    const collector = formatKeyLine(await writeSigningKey(COLLECTOR_KEY.defaultPath));
    const servers = hasServer
      ? { ...(await writeServer(name, where, await makeLogins())), updates: null }
      : where.servers;
    if (created.includes(DOCUMENT_FILE)) await replaceFileAt(DOCUMENT_FILE, firstDocument(name, collector));
    await writeEditorSchema();
    const keys = {
      key: await writeSigningKey(OWN_KEY),
      grantKey: await writeSigningKey(GRANT_KEY.defaultPath),
    };
    const person = plainName.parse(process.env["USER"] ?? process.env["USERNAME"]) ?? "owner";
    const terms = { name: person, role: "admin", sites: null, lifeMs: FIRST_GRANT_MS } as const;
    const grants = [await issueGrant({ fleet: name, hasServer }, terms, keys, OWN_GRANT)];
    // `fleet.json` comes last, so a directory that has it is complete.
    await writeFleet({
      fleet: name,
      hasServer,
      ...servers,
      operators,
      grantKey: publicPem(keys.grantKey),
      firstArtifactKey,
      grants,
      sites: {},
    });
    return {
      result: { fleet: name, broker: servers.broker },
      text: describeFleet(name, hasServer ? where : null),
    };
  } catch (error) {
    for (const path of created) await rm(path, { recursive: true, force: true });
    throw error;
  }
}

/** Creates a directory that neither other users nor git can see. */
async function makePrivateDirectory(path: string): Promise<void> {
  await mkdir(path, { mode: 0o700 });
  await writeFile(join(path, ".gitignore"), "*\n");
}

async function makeLogins(): Promise<ReadonlyMap<string, string>> {
  const logins = new Map(OFFICE_USERS.map((user) => [user, newPassword()]));
  for (const [user, password] of logins)
    await replaceFileAt(passwordPath(user), `${password}\n`, SECRET_MODE);
  return logins;
}

function firstDocument(fleet: string, collectorKey: string): string {
  return `${SCHEMA_COMMENT}
# The configuration of all sites. After a change, run: trivet fleet publish
${formatYaml({ fleet })}
# Changes to the tables that you list in \`capture\` go to head office, where \`trivet fleet collect\` receives them.
# settings: { capture: [sale] }
# If the sites delete old rows that head office should keep, add this to \`send\`: keep-purged: [sale]
send: { topics: ["$rows/#"], to: ${collectorKey} }
`;
}

function describeFleet(name: string, host: string | null): string {
  const server = host === null ? [] : [`  ${SERVER}/      the broker and the registry for ${host}`];
  const start =
    host === null
      ? []
      : [
          `Start the server with sudo ${SERVER}/install.sh. If ${host} is another machine, copy ${SERVER}/ there first.`,
        ];
  return [
    `Created the fleet ${name} in this directory:`,
    `  ${DOCUMENT_FILE}   the configuration of all sites`,
    `  ${FLEET_FILE}   the list of sites`,
    `  ${SECRETS}/     keys and passwords: keep them private, and back them up`,
    ...server,
    ...start,
    "To add sites, run trivet site create SITE...",
  ].join("\n");
}
