import { createReadStream, existsSync } from "node:fs";
import {
  type Command,
  type CommandGroup,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseChoice,
  printResult,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { installCommand, installStatusCommand } from "../../cli/commands/update.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { optionalTimeWindow } from "../../core/config/setting-kind.ts";
import {
  KINDS,
  type OpenArtifact,
  openArtifact,
  verifyFiles,
  writeArtifact,
} from "../../protocol/artifacts/artifact.ts";
import { parseTrustedKey, verifySigned } from "../../protocol/keys/signature.ts";
import { type BuildOptions, buildFromFiles, planBuilds, signed } from "../fleet/build-artifact.ts";
import { DOCUMENT_FILE } from "../fleet/directory/document-file.ts";
import { artifactKeyFlag, FLEET_KEY } from "../fleet/directory/secrets.ts";
import {
  type AddRequest,
  ARTIFACT_KEY,
  add,
  type DeployUpdateRequest,
  deploy,
  type EntryRequest,
  type UpdateRequest,
} from "../fleet/install.ts";
import { type PatchRequest, patch } from "../fleet/patch.ts";
import { BROKER_FLAGS, parseConnection } from "./connection-flags.ts";
import { exclusiveHandler, handler } from "./handler.ts";
import { parseRunLimits, parseSteps, RUN_FLAGS, SKIP, STEP_FLAGS } from "./rollout.ts";
import { publishCommand } from "./update-publish.ts";

const KEY = artifactKeyFlag();

const BUILD_FLAGS: readonly FlagSpec[] = [
  { name: "name", placeholder: "NAME", doc: "the software's name (default: from a file NAME_VERSION...)" },
  { name: "version", placeholder: "VERSION", doc: "its version (default: from the first file's name)" },
  {
    name: "kind",
    placeholder: KINDS.join("|"),
    doc: "what the artifact contains (default: packages)",
  },
  {
    name: "compatible",
    placeholder: "BOARD",
    isList: true,
    doc: "a supported board, as named in /proc/device-tree/compatible, or an architecture such as arm64; repeatable (default: the architecture in the packages' file names, or any)",
  },
  { name: "number", placeholder: "N", doc: "orders the releases (default: the current Unix time)" },
  { name: "after", placeholder: "N", doc: "the lowest number that this release may be installed over" },
  { name: "drain", doc: "move the pods off a box before installing" },
];

const DESTINATION_FLAGS: readonly FlagSpec[] = [
  {
    name: "at",
    placeholder: "URL",
    doc: "where sites download the artifact: the URL of its directory, or one that ends in .tvt (default: the fleet's server, or `updates` in fleet.json)",
  },
  {
    name: "to",
    placeholder: "DIR",
    doc: "put the artifact into this directory, which your web server serves",
  },
];

const ENTRY_FLAGS: readonly FlagSpec[] = [
  ...DESTINATION_FLAGS,
  {
    name: "attempt",
    placeholder: "N",
    doc: "make sites retry an artifact that has failed there, with a number that you have not used for it",
  },
];

/** The flags that `trivet rollout run` needs again, to continue an interrupted rollout. */
const RESUMED_FLAGS = ["soak", "stop-at", "deadline", "skip"];

const ROLLOUT_FLAGS: readonly FlagSpec[] = [
  FLEET_KEY,
  ARTIFACT_KEY,
  {
    name: "window",
    placeholder: "WINDOW",
    doc: 'set the update window, such as "02:00-05:00 Europe/Vienna" or always',
  },
  ...STEP_FLAGS,
  ...RUN_FLAGS,
  SKIP,
];

const deployCommand: Command = {
  name: "deploy",
  summary: "roll out software: build and sign an artifact, publish it in steps, and watch the sites",
  operands: "FILE...",
  flags: [...ENTRY_FLAGS, ...ROLLOUT_FLAGS, ...BUILD_FLAGS, ...BROKER_FLAGS],
  examples: {
    "trivet update deploy trivet_*.deb trivet-node_*.deb --pilots 0007":
      "updates site 0007 first, and stops if a box has to roll back",
  },
  run: handler(parseDeploy, deploy),
};

const patchCommand: Command = {
  name: "patch",
  summary: "roll out the distribution's security updates, which cannot be rolled back",
  flags: [
    ...DESTINATION_FLAGS,
    ...ROLLOUT_FLAGS,
    { name: "retry", doc: "start although the last patch rollout has failed or was undone" },
    ...BROKER_FLAGS,
  ],
  examples: {
    "trivet update patch --pilots 0007":
      "patches site 0007 first, one box at a time, and reboots the boxes that need it",
  },
  run: handler(parsePatch, patch),
};

const createCommand: Command = {
  name: "create",
  summary: "pack files into an artifact",
  operands: "ARTIFACT FILE...",
  flags: [...BUILD_FLAGS, { ...KEY, doc: `${KEY.doc}. Without a key, the artifact is unsigned` }, JSON_FLAG],
  examples: {
    "trivet update create app-12.tvt app_12_arm64.deb --name app --version 12 --key artifact.key":
      "packs and signs a Debian package",
  },
  async run(args) {
    const [path = "", ...files] = args.operands;
    const key = args.has("key") || existsSync(KEY.defaultPath) ? KEY.read(args.text(KEY.name)) : null;
    const [build, other] = planBuilds(files, parseBuildOptions(args));
    if (build === undefined || other !== undefined)
      throw new UsageError("The packages are for several architectures. Create one artifact for each");
    await buildFromFiles(path, build, key);
    return printManifest(args);
  },
};

const signCommand: Command = {
  name: "sign",
  summary: "add a signature to an artifact",
  operands: "ARTIFACT",
  flags: [KEY, JSON_FLAG],
  examples: {
    "trivet update sign app-12.tvt --key artifact.key": "signs it, and keeps signatures made with other keys",
  },
  async run(args) {
    await writeArtifact(args.operand, signed(await open(args.operand), KEY.read(args.text(KEY.name))));
    return printManifest(args);
  },
};

const showCommand: Command = {
  name: "show",
  summary: "list an artifact's files and signatures, and with --key verify them",
  operands: "ARTIFACT",
  flags: [
    { name: "key", placeholder: "FILE", doc: "the public key; without it, nothing is verified" },
    JSON_FLAG,
  ],
  examples: {
    "trivet update show app-12.tvt --key artifact.key.pem":
      "fails if the artifact is corrupt, or not signed with this key",
  },
  async run(args) {
    const keyPath = args.text("key");
    if (keyPath !== undefined) await verify(await open(args.operand), keyPath);
    return printManifest(args);
  },
};

const addCommand: Command = {
  name: "add",
  summary: "write an artifact's entry into a document",
  operands: "ARTIFACT",
  flags: [
    ...ENTRY_FLAGS,
    { name: "document", placeholder: "FILE", doc: "the document to edit (default fleet.yaml)" },
    JSON_FLAG,
  ],
  examples: {
    "trivet update add menu-31.tvt": "edits fleet.yaml, and publishes nothing",
  },
  run: exclusiveHandler(parseAdd, add),
};

export const updateCommand: TopLevel<CommandGroup> = {
  name: "update",
  subcommands: [
    deployCommand,
    patchCommand,
    createCommand,
    signCommand,
    showCommand,
    addCommand,
    publishCommand,
    installCommand,
    installStatusCommand,
  ],
};

function parseDeploy(args: ParsedArguments): DeployUpdateRequest {
  return { ...parseUpdate(args), paths: args.operands, build: parseBuildOptions(args) };
}

function parsePatch(args: ParsedArguments): PatchRequest {
  return { ...parseUpdate(args), isRetry: args.has("retry") };
}

function parseAdd(args: ParsedArguments): AddRequest {
  return {
    ...parseEntry(args),
    artifactPath: args.operand,
    documentPath: args.text("document") ?? DOCUMENT_FILE,
  };
}

function parseUpdate(args: ParsedArguments): UpdateRequest {
  const window = args.text("window");
  if (window !== undefined && optionalTimeWindow.parse(window) === undefined)
    throw new UsageError(`--window: ${optionalTimeWindow.allowed}`);
  return {
    ...parseEntry(args),
    steps: parseSteps(args),
    limits: parseRunLimits(args),
    resumeFlags: RESUMED_FLAGS.flatMap((name) => args.list(name).map((value) => `--${name} ${value}`)),
    artifactKeyFile: args.text(ARTIFACT_KEY.name),
    window,
  };
}

function parseEntry(args: ParsedArguments): EntryRequest {
  return {
    connection: parseConnection(args),
    url: args.text("at"),
    directory: args.text("to"),
    attempt: parseNumber(args, "attempt"),
  };
}

function parseBuildOptions(args: ParsedArguments): BuildOptions {
  return {
    name: args.text("name"),
    version: args.text("version"),
    kind: parseChoice(args, "kind", KINDS),
    compatible: args.list("compatible"),
    number: parseNumber(args, "number"),
    after: parseNumber(args, "after") ?? 0,
    drain: args.has("drain"),
  };
}

/** The schema of the manifest or the document that gets the number refuses a bad one. */
function parseNumber(args: ParsedArguments, name: string): number | undefined {
  return args.has(name) ? Number(args.text(name)) : undefined;
}

async function verify(artifact: OpenArtifact, keyPath: string): Promise<void> {
  const key = parseTrustedKey(readTextFile(keyPath), keyPath);
  verifySigned("artifact", artifact.manifestBytes, artifact.signatures, [key]);
  await verifyFiles(artifact);
}

async function printManifest(args: ParsedArguments): Promise<void> {
  const { manifest, signatures } = await open(args.operand);
  const signedBy = signatures.map(({ keyId }) => keyId);
  const lines = [
    `${manifest.name} ${manifest.version}, for ${manifest.compatible.join(" or ") || "any board"}`,
    `  kind ${manifest.kind}, number ${manifest.number}${manifest.after ? `, only over ${manifest.after} or later` : ""}${manifest.drain ? ", drains the box" : ""}`,
    ...manifest.files.map(({ name, bytes, sha256 }) => `  ${name}  ${bytes} bytes  ${sha256}`),
    `signed by ${signedBy.join(", ") || "no key (boxes reject unsigned artifacts)"}`,
  ];
  printResult(args, { ...manifest, signedBy }, lines);
}

function open(path: string): Promise<OpenArtifact> {
  return openArtifact(createReadStream(path));
}
