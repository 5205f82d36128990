import { createReadStream, existsSync } from "node:fs";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
} from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import {
  type OpenArtifact,
  openArtifact,
  verifyFiles,
  writeArtifact,
} from "../../services/fleet/artifact.ts";
import { idOfKey, parseTrustedKey, verifySigned } from "../../services/fleet/signature.ts";
import { BUILD_FLAGS, buildFromFiles, describeBuild, signed } from "../fleet/build-artifact.ts";
import { artifactKeyFlag, makeKey } from "../fleet/secrets.ts";

const KEY = artifactKeyFlag();

const keygen: Command = {
  name: "keygen",
  summary: "create a key pair for signing artifacts",
  operands: "KEY",
  flags: [JSON_FLAG],
  examples: {
    "trivet artifact keygen artifact.key":
      "writes the private key artifact.key and the public key artifact.key.pem",
  },
  async run(args) {
    const path = args.operand;
    const keyId = idOfKey(await makeKey(path));
    const text = `Wrote ${path}, the signing key: keep it secret. Copy ${path}.pem into /etc/trivet/artifact-keys/ on the boxes.`;
    printResult(args, { keyId }, text);
  },
};

const build: Command = {
  name: "build",
  summary: "pack files into an artifact",
  operands: "ARTIFACT FILE...",
  flags: [...BUILD_FLAGS, { ...KEY, doc: `${KEY.doc}. Without a key, the artifact is unsigned` }, JSON_FLAG],
  examples: {
    "trivet artifact build app-12.tvt app_12_arm64.deb --name app --version 12 --key artifact.key":
      "packs and signs a Debian package",
    "trivet artifact build menu-31.tvt menu.yaml images.tar --name menu --version 31 --key artifact.key":
      "packs Kubernetes manifests and their images as a workload",
  },
  async run(args) {
    const [path = "", ...files] = args.operands;
    const key = args.has("key") || existsSync(KEY.defaultPath) ? KEY.read(args) : null;
    await buildFromFiles(path, files, describeBuild(files, args), key);
    return printManifest(args);
  },
};

const sign: Command = {
  name: "sign",
  summary: "add a signature to an artifact",
  operands: "ARTIFACT",
  flags: [KEY, JSON_FLAG],
  examples: {
    "trivet artifact sign app-12.tvt --key artifact.key":
      "signs it, and keeps signatures made with other keys",
  },
  async run(args) {
    await writeArtifact(args.operand, signed(await open(args.operand), KEY.read(args)));
    return printManifest(args);
  },
};

const verify: Command = {
  name: "verify",
  summary: "check an artifact's signature and checksums",
  operands: "ARTIFACT",
  flags: [{ name: "key", placeholder: "FILE", isRequired: true, doc: "the public key" }, JSON_FLAG],
  examples: {
    "trivet artifact verify app-12.tvt --key artifact.key.pem":
      "fails if the artifact is corrupt, or not signed with this key",
  },
  async run(args) {
    const artifact = await open(args.operand);
    const keyPath = args.text("key") ?? "";
    verifySigned("artifact", artifact.manifestBytes, artifact.signatures, [
      parseTrustedKey(readTextFile(keyPath), keyPath),
    ]);
    await verifyFiles(artifact);
    return printManifest(args);
  },
};

const inspect: Command = {
  name: "inspect",
  summary: "list an artifact's files and signatures without verifying them",
  operands: "ARTIFACT",
  flags: [JSON_FLAG],
  run: printManifest,
};

export const artifactCommand: CommandGroup = {
  name: "artifact",
  summary: "pack, sign and inspect updates for boxes",
  subcommands: [keygen, build, sign, verify, inspect],
};

async function printManifest(args: ParsedArguments): Promise<void> {
  const { manifest, signatures } = await open(args.operand);
  const signedBy = signatures.map(({ keyId }) => keyId);
  const lines = [
    `${manifest.name} ${manifest.version}, for ${manifest.compatible.join(" or ") || "any board"}`,
    `  kind ${manifest.kind}, number ${manifest.number}${manifest.after ? `, only over ${manifest.after} or later` : ""}${manifest.drain ? ", drains the box" : ""}`,
    ...manifest.files.map(({ name, bytes, sha256 }) => `  ${name}  ${bytes} bytes  ${sha256}`),
    `signed by ${signedBy.join(", ") || "no key (boxes reject unsigned artifacts)"}`,
  ];
  printResult(args, { ...manifest, signedBy }, lines.join("\n"));
}

function open(path: string): Promise<OpenArtifact> {
  return openArtifact(createReadStream(path));
}
