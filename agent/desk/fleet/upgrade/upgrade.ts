import { existsSync, globSync } from "node:fs";
import { EXIT_CODE, type Output } from "../../../cli/command.ts";
import { withoutBrackets } from "../../../platform/text/text.ts";
import { FLEET_FILE, type Fleet, knownFleet, writeFleet } from "../../../server/fleet/fleet-file.ts";
import { SECRETS } from "../../../server/fleet/secret-files.ts";
import { refreshEditorSchema } from "../directory/editor-schema.ts";
import { artifactKeyFlag, OWN_GRANT, SEALING_KEY } from "../directory/secrets.ts";
import { assertServerPresent } from "../directory/server.ts";
import { SERVER, type Server } from "../directory/server-templates.ts";
import { addSealingKey, completeFleet, convertLogins, convertOwnGrant, isOldFleet } from "./old-directory.ts";
import { type Refreshed, refreshServer } from "./refresh-server.ts";
import { type Resealed, resealDocuments } from "./reseal.ts";

/** Runs `trivet fleet upgrade`, which needs no broker, and can be repeated. The exit code is 3 if a sealed value is left in its old form. */
export async function upgrade(grantKeyFile: string | undefined): Promise<Output> {
  const fleet = knownFleet();
  // A person who has only a grant gets `fleet.json` from the desk that has created the fleet.
  const isMainDesk = existsSync(SERVER) || existsSync(`${artifactKeyFlag().defaultPath}.pem`);
  if (isMainDesk) assertServerPresent(fleet);
  const server = serverOf(fleet);
  const completed = isMainDesk && isOldFleet(fleet) ? completeFleet(fleet, server.host, grantKeyFile) : null;

  const hasServer = isMainDesk && fleet.hasServer;
  const refreshed = hasServer ? await refreshServer(server) : { changed: [], unused: [] };
  const resealed = await resealDocuments(fleet);
  const changed = [...refreshed.changed, ...resealed.converted];
  if (await convertOwnGrant()) changed.push(OWN_GRANT);
  await refreshEditorSchema();
  if (completed !== null) {
    if (fleet.hasServer) await convertLogins(fleet);
    await addSealingKey();
    // This comes last, because it marks the directory as converted.
    await writeFleet(completed);
    changed.push(SEALING_KEY, FLEET_FILE);
  }

  return {
    result: { changed, unused: refreshed.unused, unconverted: resealed.unconverted },
    text: [
      changed.length > 0 ? `Upgraded ${changed.join(", ")}.` : "Nothing was changed.",
      ...(hasServer ? describeServer(refreshed) : []),
      ...(completed === null ? [] : describeConversion()),
      ...describeDocuments(resealed),
    ],
    exitCode: resealed.unconverted.length > 0 ? EXIT_CODE.degraded : EXIT_CODE.done,
  };
}

function serverOf({ fleet, broker, registry, updates }: Fleet): Server {
  const host = withoutBrackets(new URL(registry ?? broker).hostname);
  return { fleet, host, updatesPath: URL.parse(updates ?? "")?.pathname ?? "" };
}

/** The last step is there even if nothing has changed, because an earlier run may have ended before it could say that. */
function describeServer({ unused }: Refreshed): readonly string[] {
  return [
    ...unused.map((path) => `This release does not use ${path}. It stays, because you have edited it.`),
    `On the server, install this release's trivet-node, and run sudo ${SERVER}/install.sh. If that is another machine, copy ${SERVER}/ there in between.`,
  ];
}

function describeConversion(): readonly string[] {
  const lines = [
    `Back up the new ${SEALING_KEY}, and pass it on to any other desk.`,
    `Send ${FLEET_FILE} to each person who has a grant, who then runs trivet fleet upgrade too.`,
  ];
  if (globSync(`${SERVER}/updates/*`).length > 0)
    lines.push(
      `A registry replaces ${SERVER}/updates/. For each artifact there that a site still needs, run trivet update add FILE.`,
    );
  return lines;
}

function describeDocuments({ converted, unconverted }: Resealed): readonly string[] {
  return [
    ...converted.map((path) => `Converted the sealed values in ${path}. Run trivet fleet publish ${path}`),
    ...unconverted.map(
      (place) =>
        `${place}: no site file in ${SECRETS}/ opens this sealed value. Restore that file and run this command again, or use trivet fleet seal.`,
    ),
  ];
}
