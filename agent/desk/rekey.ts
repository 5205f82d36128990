import { createHash } from "node:crypto";
import { createReadStream, existsSync } from "node:fs";
import { rename, rm } from "node:fs/promises";
import { basename } from "node:path";
import { Readable } from "node:stream";
import { isDeepStrictEqual } from "node:util";
import { type Output, UsageError } from "../cli/command.ts";
import { writeSigningKey } from "../cli/commands/key.ts";
import { readTextFile } from "../cli/read-text-file.ts";
import { replaceFileAt } from "../platform/files/atomic-file.ts";
import { openArtifact } from "../protocol/artifacts/artifact.ts";
import { parseEnrolment } from "../protocol/documents/enrolment.ts";
import { type SoftwareEntry, signDocument } from "../protocol/documents/fleet-document.ts";
import { parseRekeyCommand } from "../protocol/documents/rekey-command.ts";
import { findSigners, idOfKey, parseSigningKey, parseTrustedKey } from "../protocol/keys/signature.ts";
import {
  followSuccessions,
  isKept,
  signSuccession,
  type Trust,
  type Vouched,
} from "../protocol/keys/succession.ts";
import type { FleetBroker } from "../server/fleet/fleet-broker.ts";
import { FLEET_FILE, type Fleet, knownFleet, writeFleet } from "../server/fleet/fleet-file.ts";
import { type Connection, findOfficeLogin, publicPem, withBroker } from "../server/fleet/with-broker.ts";
import { handOverCatalog, rekeySealing } from "./apps/keys.ts";
import { recordAtDesk } from "./fleet/directory/desk-log.ts";
import { DOCUMENT_FILE, editDocument } from "./fleet/directory/document-file.ts";
import { artifactKeyFlag, GRANT_KEY, sitePaths } from "./fleet/directory/secrets.ts";
import { assertServerPresent, replaceAuthority } from "./fleet/directory/server.ts";
import { SERVER } from "./fleet/directory/server-templates.ts";
import { listValidGrants } from "./fleet/grants.ts";
import { listSoftware, publishFirst, updateDocumentFile } from "./fleet/install.ts";
import { withSuccessions } from "./fleet/publish.ts";
import { ARTIFACTS, Repository } from "./fleet/registry.ts";
import { assertFinished } from "./fleet/rollout/rollout.ts";
import { nextVersion, readSigners } from "./fleet/signers.ts";

/** An artifact's manifest and signatures lie within this many bytes of its start. */
const HEAD_BYTES = 256 * 1024;

/** The keys that a succession replaces. `findKept` resolves with what must stay valid, and checks that it is valid now. */
const SIGNING_KEYS = {
  grant: {
    path: GRANT_KEY.defaultPath,
    findKept: async ({ fleet }: FleetBroker, trust: Trust) => [
      ...listValidGrants(fleet, trust),
      ...listRekeyCommands(fleet),
    ],
  },
  artifact: { path: artifactKeyFlag().defaultPath, findKept: readPublishedManifests },
};

export const REPLACEABLE_KEYS = ["grant", "artifact", "sealing", "ca"] as const;

export interface RekeyRequest {
  readonly which: (typeof REPLACEABLE_KEYS)[number];
  readonly connection: Connection;
  /** The fleet's key, unless that is the one in `secrets/`. */
  readonly keyFile: string | undefined;
}

/** Runs `trivet fleet rekey`. */
export async function rekeyFleet(request: RekeyRequest): Promise<Output> {
  const { which, connection } = request;
  if (which === "ca") return rekeyServer();
  if (which === "sealing") return rekeySealing(connection);
  return withBroker(connection, (broker) => succeed(which, broker, request));
}

/** Publishes a succession. The old key stays in place until the end, so an interrupted run can be repeated, and then uses the same new key. */
async function succeed(
  which: keyof typeof SIGNING_KEYS,
  broker: FleetBroker,
  { connection, keyFile }: RekeyRequest,
): Promise<Output> {
  const { fleet } = broker;
  const { path, findKept } = SIGNING_KEYS[which];
  const { key: fleetKey } = readSigners({ keyFile }, fleet, { fleet: fleet.fleet, version: 1 });
  if (!existsSync(path))
    throw new UsageError(
      `There is no ${path}, and the sites accept a new key only if the old one has signed it`,
    );
  const old = parseSigningKey(readTextFile(path), path);
  const before = (await broker.documents([""])).get("") ?? (await publishFirst(broker, fleetKey));
  assertFinished(before);
  const earlier = fleet.successions?.[which] ?? [];
  if (!isDeepStrictEqual(withSuccessions(before, fleet, before).successions ?? {}, fleet.successions ?? {}))
    throw new UsageError(`Another desk has replaced a key. Get its ${FLEET_FILE} and that key first`);

  const nextPath = `${path}.next`;
  const key = existsSync(nextPath)
    ? parseSigningKey(readTextFile(nextPath), nextPath)
    : await writeSigningKey(nextPath);
  const trusted =
    which === "grant"
      ? parseTrustedKey(fleet.grantKey, FLEET_FILE)
      : parseTrustedKey(readTextFile(`${path}.pem`), `${path}.pem`);
  const isRecorded = followSuccessions([old], earlier).keys.some((each) => idOfKey(each) === idOfKey(key));
  if (!isRecorded && idOfKey(trusted) !== idOfKey(old))
    throw new UsageError(`${path} is not the fleet's current ${which} key`);
  const kept = await findKept(broker, followSuccessions([old], earlier), connection);
  const chain = isRecorded
    ? earlier
    : [
        ...earlier,
        signSuccession(
          old,
          key,
          kept.map(({ signed }) => signed),
        ),
      ];
  const successions = { ...fleet.successions, [which]: chain };
  const version = nextVersion(0, before.version, false);
  const document = signDocument({ ...before, version, successions }, [fleetKey]);

  await recordAtDesk("key replaced", { key: which, from: idOfKey(old), to: idOfKey(key) });
  await writeFleet({ ...fleet, successions, ...(which === "grant" && { grantKey: publicPem(key) }) });
  await broker.publish("", document);
  const apps =
    which === "artifact" ? await handOverCatalog(connection, { ...fleet, successions }, old, key) : [];
  await updateDocumentFile(before, { ...before, version });
  await replaceFileAt(`${path}.pem`, publicPem(key));
  await rename(nextPath, path);
  await rm(`${nextPath}.pem`, { force: true });
  const names = [...kept.map(({ name }) => name), ...apps];
  return {
    result: { keyId: idOfKey(key), version, kept: names },
    text: [
      `Replaced ${path}, and published that. Back it up, and pass it and ${FLEET_FILE} on to any other desk.`,
      `Of what the old key has signed, the sites will accept only: ${names.join(", ") || "nothing"}.`,
      "A site trusts the old key until trivet fleet status shows it as applied. Offline sites follow when they connect.",
    ],
  };
}

/** Returns the rekey command in each site file. Its card may still be on the way to the site. */
function listRekeyCommands({ sites }: Fleet): readonly Vouched[] {
  return Object.entries(sites).flatMap(([site, { replaced }]) => {
    const { credentials } = sitePaths(site);
    const { order } = replaced && existsSync(credentials) ? parseEnrolment(readTextFile(credentials)) : {};
    return order === undefined
      ? []
      : { name: `the order for ${site}`, signed: parseRekeyCommand(order).signed };
  });
}

/** Reads the manifest of each artifact that a published document names. Rejects with a `UsageError` if one is missing or forged. */
async function readPublishedManifests(
  broker: FleetBroker,
  { keys, kept }: Trust,
  connection: Connection,
): Promise<readonly Vouched[]> {
  const documents = [...(await broker.documents(["", ...broker.sites])).values()];
  const entries = new Map(documents.flatMap(listSoftware).map((entry) => [entry.sha256, entry]));
  const manifests: Vouched[] = [];
  for (const entry of entries.values()) {
    const {
      manifest,
      manifestBytes: signed,
      signatures,
    } = await readArtifact(entry, broker.fleet, connection);
    const name = `${manifest.name} ${manifest.version}`;
    // The fleet key alone must not be enough to get software signed.
    if (!isKept(signed, kept) && findSigners("artifact", signed, signatures, keys).length === 0)
      throw new UsageError(
        `A published document names ${name}, which the old key has not signed. Remove it there. Nothing was changed`,
      );
    manifests.push({ name, signed });
  }
  return manifests;
}

/** Reads the head of an artifact, from the fleet's registry or from this directory, and checks the hash of the whole file. */
async function readArtifact({ from, sha256 }: SoftwareEntry, fleet: Fleet, connection: Connection) {
  const name = basename(decodeURIComponent(new URL(from).pathname));
  const repository = fleet.hasServer
    ? new Repository(fleet, ARTIFACTS, findOfficeLogin("operator"), connection)
    : null;
  const file =
    repository?.urlOf({ sha256 }) === from
      ? await repository.open({ sha256 })
      : existsSync(name) && createReadStream(name);
  const hash = createHash("sha256");
  const head: Buffer[] = [];
  let bytes = 0;
  for await (const chunk of file || []) {
    if (bytes < HEAD_BYTES) head.push(chunk);
    bytes += chunk.length;
    hash.update(chunk);
  }
  if (hash.digest("hex") === sha256) return openArtifact(Readable.from(head));
  throw new UsageError(
    `The sites use ${name}, which the new key must vouch for. Copy that file into this directory. Nothing was changed`,
  );
}

async function rekeyServer(): Promise<Output> {
  const fleet = knownFleet();
  if (!fleet.hasServer)
    throw new UsageError("This fleet uses a broker of your own, so Trivet does not have its CA");
  assertServerPresent(fleet);
  await recordAtDesk("key replaced", { key: "ca" });
  const authorities = await replaceAuthority(fleet.fleet);
  await editDocument(DOCUMENT_FILE, (document) => ({
    ...document,
    broker: { url: document.broker?.url ?? fleet.broker, authorities },
  }));
  return {
    result: { authorities },
    text: [
      "Replaced the server's CA and its TLS key. The old CA vouches for the new one, so every site can still connect. Next steps:",
      `- Run sudo ${SERVER}/install.sh. If the server is another machine, copy ${SERVER}/ there first.`,
      `- Run trivet fleet publish. ${DOCUMENT_FILE} now tells the sites to trust only the new CA.`,
      `- Then pass ${FLEET_FILE} on to every other desk and collector. They trust the old CA until they have it.`,
    ],
  };
}
