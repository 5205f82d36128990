import { createHash, randomBytes } from "node:crypto";
import { existsSync, readdirSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";
import { readClusterKey } from "../../cli/agent-settings.ts";
import { type Output, UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { count } from "../../platform/text/count.ts";
import { NODE_NAME } from "../../protocol/kubernetes/names.ts";
import { knownFleet, knownSite, toText } from "../../server/fleet/fleet-file.ts";
import type { Connection } from "../../server/fleet/with-broker.ts";
import { formatYaml } from "../fleet/directory/document-file.ts";
import { artifactKeyFlag, sitePaths } from "../fleet/directory/secrets.ts";
import { DEFAULT_BOXES, sizeOfSite } from "../fleet/site-size.ts";
import { BootPartition, type CardFiles } from "./boot-partition.ts";
import { pollSite, refreshClusterKey } from "./cluster-key.ts";
import { makeNetplan, type NetworkOptions } from "./network.ts";
import { assertRoom, copyPackages, findPackages, type PackageOptions } from "./packages.ts";

// `packaging/card.sh` reads these files on the box, and `packaging/image/boot/card/trivet/README.txt` describes them.
const KEY = "trivet/trivet-key";
const STATUS = "trivet/status.txt";
const PACKAGES = "trivet/packages";
/** Says whose card this is. It has no secret, so it stays on the card. */
const LABEL = "trivet/card.json";
const NEW_STATUS = `NEW: The box has not read this card yet.

If it has booted and this text is still here, cloud-init has not read it. It does so only at an image's first boot, so flash the card again.
`;
const SSH_KEY = /^(?:\S+ )?(?:ssh|ecdsa|sk)-[\w@.-]+ AAAA/;

export interface CardRequest {
  /** The directory where the card's boot partition is mounted. */
  readonly partition: string;
  /** A cluster without a fleet is known by the file with its cluster key. */
  readonly owner: { readonly site: string } | { readonly keyFile: string };
  /** The name of the box. The default is the one on the card, or a new one. */
  readonly name: string | undefined;
  /** How many new boxes must meet before they create a cluster. The default is the site's size. */
  readonly boxes: number | undefined;
  readonly sshKeyFiles: readonly string[] | undefined;
  /** Null to leave the network as the image has it. */
  readonly network: NetworkOptions | null;
  readonly packages: PackageOptions;
  readonly connection: Connection;
}

/** The cluster that a card is for. */
interface Owner {
  /** Null for a cluster without a fleet. */
  readonly site: string | null;
  /** Tells this owner from all others, including a site with the same id in another fleet. */
  readonly ownerId: string;
  readonly files: CardFiles;
}

/** Writes all that a box needs for its first boot to its card. It checks all input first, and changes nothing if any is bad. */
export async function prepareCard(request: CardRequest): Promise<Output> {
  const { connection, boxes: givenBoxes } = request;
  const card = new BootPartition(request.partition);
  const { site, ownerId } = readOwner(request.owner, card);
  const label = card.has(LABEL) ? parseJsonObject(card.read(LABEL)) : null;
  // The box has taken the key, so it has an identity and data by now.
  const isUsed = card.has(STATUS) && !card.has(KEY);
  if ((label !== null || card.has(KEY) || isUsed) && label?.["ownerId"] !== ownerId) {
    const other =
      label?.["site"] && label["site"] !== site ? `site ${String(label["site"])}` : "another cluster";
    throw new UsageError(`This card belongs to ${other}. To reuse it, flash it again`);
  }
  const name = request.name ?? String(label?.["name"] ?? `box-${randomBytes(3).toString("hex")}`);
  if (!NODE_NAME.test(name))
    throw new UsageError("--name must be up to 63 lowercase letters, digits and dashes");
  if (isUsed && name !== label?.["name"])
    throw new UsageError(
      "This box has already booted under another name. To rename it, flash the card again",
    );
  if (request.network !== null) card.assertSupported(request.network);
  // A used card keeps its keys, unless the user names others.
  const sshKeys = request.sshKeyFiles
    ? readSshKeys(request.sshKeyFiles)
    : isUsed
      ? null
      : readSshKeys(findOwnSshKeys());
  const needsPackages = !card.hasTrivet && !isUsed;
  const packages = needsPackages
    ? await findPackages(request.packages, card.isRaspberryPi ? "arm64" : null)
    : null;
  if (packages !== null) await assertRoom(packages, card.path, join(card.path, PACKAGES));
  const network = request.network && (await makeNetplan(request.network));
  const cloudInit = card.hasTrivet
    ? {}
    : card.cloudInitFiles({
        network,
        country: request.network?.country,
        hasSshKeys: Boolean(sshKeys?.length),
      });
  const polled = site === null || isUsed ? null : await pollSite(connection, site);
  const boxes =
    givenBoxes ?? (site === null ? DEFAULT_BOXES : sizeOfSite(knownFleet(), site, polled?.report ?? null));
  if (site !== null) await refreshClusterKey(connection, site, polled);
  const { files } = readOwner(request.owner, card);

  await card.write({
    // The label comes first, so that a failure cannot leave secrets that belong to nobody.
    [LABEL]: toText({ site, ownerId, name }),
    // A used card is here for new network settings, SSH keys or `--boxes`. Its box may have changed the rest.
    ...(!isUsed && {
      ...files,
      "trivet/trivet.yaml": formatYaml({
        name,
        ...(site !== null && { cluster: site }),
        "bootstrap-expect": boxes,
      }),
      ...(card.hasTrivet && { "trivet/hostname": `${name}\n` }),
    }),
    ...(isUsed && givenBoxes !== undefined && { "trivet/boxes": `${boxes}\n` }),
    ...(sshKeys !== null && { "trivet/authorized_keys": sshKeys.map((line) => `${line}\n`).join("") }),
    ...(network !== null && { "trivet/network.yaml": network }),
    ...cloudInit,
    [STATUS]: NEW_STATUS,
  });
  if (packages !== null) await copyPackages(packages, join(card.path, PACKAGES));
  const keys = sshKeys === null ? "" : `, with ${count(sshKeys.length, "SSH key")}`;
  const lines = [
    `Prepared the card for ${name}${site === null ? "" : ` at site ${site}`}${keys}.`,
    ...(isUsed && givenBoxes === undefined ? [] : [describeStart(boxes)]),
    "Eject it, and boot the box from it. Until then, anyone who has the card can read its secrets.",
    `If the box does not come up, read ${STATUS} on the card.`,
  ];
  return {
    result: { name, site, sshKeys: sshKeys?.length ?? null, packages: packages?.names ?? [] },
    text: lines,
  };
}

function describeStart(boxes: number): string {
  return boxes === 1
    ? "If the box finds no cluster, it creates one alone. For a site with more boxes, pass --boxes."
    : `If the box finds no cluster, it waits until ${boxes} new boxes are on. They then create one together.`;
}

/** Reads the secrets of the cluster that the card is for. */
function readOwner(given: CardRequest["owner"], card: BootPartition): Owner {
  const site = "site" in given ? knownSite(knownFleet(), given.site) : null;
  const paths = site === null ? null : sitePaths(site);
  const keyFile = "site" in given ? sitePaths(given.site).clusterKey : given.keyFile;
  const key = Buffer.from(readClusterKey(keyFile).key).toString("hex");
  const files = {
    [KEY]: `${key}\n`,
    ...(paths && {
      "trivet/trivet-site": readTextFile(paths.credentials),
      "trivet/artifact.key.pem": readTextFile(`${artifactKeyFlag().defaultPath}.pem`),
      // A stock image has its own accounts.
      ...(card.hasTrivet && { "trivet/console-password": readTextFile(paths.consolePassword) }),
    }),
  };
  // A site's cluster key may change, but the fleet's first public key does not.
  const owner = site === null ? key : `${site} ${knownFleet().operators[0]}`;
  return { site, ownerId: createHash("sha256").update(owner).digest("hex").slice(0, 16), files };
}

function findOwnSshKeys(): readonly string[] {
  const home = join(homedir(), ".ssh");
  const names = existsSync(home) ? readdirSync(home) : [];
  return names.filter((name) => /^id_.*(?<!-cert)\.pub$/.test(name)).map((name) => join(home, name));
}

/** Returns the lines for `authorized_keys`. Throws a `UsageError`, which never quotes the file, since that may be a private key. */
function readSshKeys(paths: readonly string[]): readonly string[] {
  return paths
    .filter((path) => path !== "none")
    .flatMap((path) => {
      const lines = readTextFile(path).match(/^[^#\s].*/gm) ?? [];
      if (lines.length > 0 && lines.every((line) => SSH_KEY.test(line))) return lines;
      throw new UsageError(`${path} is not an SSH public key. Pass the file that ends in .pub`);
    });
}
