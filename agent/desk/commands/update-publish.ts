import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { type Command, JSON_FLAG, printResult, UsageError } from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { type ChannelDocument, parseChannel } from "../../protocol/documents/channel-document.ts";
import { signJson } from "../../protocol/keys/signature.ts";
import { KUBERNETES_PACKAGE, minorOf } from "../../protocol/kubernetes/names.ts";
import { type Listed, listArtifact, withSoftware } from "../fleet/build-artifact.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";

const KEY = artifactKeyFlag();
const EXPIRES = durationFlag({
  name: "expires",
  doc: "sites report a problem unless you publish again within this time",
  default: "90d",
});

export const publishCommand: Command = {
  name: "publish",
  summary:
    "offer the newest artifacts in a directory to sites that follow its URL, by signing a channel file",
  operands: "DIR",
  flags: [
    KEY,
    { name: "name", placeholder: "NAME", doc: "the channel's name (default stable)" },
    { name: "share", placeholder: "PERCENT", doc: "offer the newest releases to only so many sites" },
    EXPIRES,
    JSON_FLAG,
  ],
  examples: {
    "trivet update publish www --key artifact.key":
      "writes www/stable.json; serve the directory with any web server",
  },
  async run(args) {
    const directory = args.operand;
    const channel = args.text("name") ?? "stable";
    const share = Number((args.text("share") ?? "100").trim() || Number.NaN);
    if (plainName.parse(channel) === undefined) throw new UsageError(`--name: ${plainName.allowed}`);
    if (!(share >= 0 && share <= 100)) throw new UsageError("--share must be a percentage from 0 to 100");
    const path = join(directory, `${channel}.json`);
    const before: Partial<ChannelDocument> =
      parseJsonObject((await unlessMissing(readFile(path))) ?? "") ?? {};
    const version = Math.max(Math.floor(Date.now() / 1_000), (before.version ?? 0) + 1);
    const expires = new Date(Date.now() + EXPIRES.readMs(args)).toISOString();
    const empty: ChannelDocument = { channel, version, expires };
    const newest = (await listDirectory(directory)).reduce(withSoftware, empty);
    const document = share < 100 ? limitToShare(newest, share, before) : newest;
    const file = signJson("channel", document, [KEY.read(args.text(KEY.name))]).toString();
    // Parse the signed file as a site would, so that an invalid file is never published.
    parseChannel({ file, url: `https://localhost/${channel}.json` });
    await replaceFileAt(path, file);
    printResult(args, document, `Wrote ${path} for ${share} % of the sites. It expires on ${expires}.`);
  },
};

/** Offers the releases of `newest` to `share` percent of the sites. The others keep the releases that `before` offered to all sites. */
function limitToShare(
  newest: ChannelDocument,
  share: number,
  before: Partial<ChannelDocument>,
): ChannelDocument {
  // Drop the rules of an earlier partial rollout, because a release that only some sites have tried may be broken.
  const kept = (before.rules ?? []).filter((rule) => !("share" in rule.for));
  const offered = [{ for: {}, set: { software: newest.software ?? {} } }, ...(newest.rules ?? [])];
  const limited = offered.map((rule) => ({ ...rule, for: { ...rule.for, share } }));
  return { ...newest, software: before.software ?? {}, rules: [...kept, ...limited] };
}

/** Returns the artifacts in the directory, oldest first. */
async function listDirectory(directory: string): Promise<readonly Listed[]> {
  const artifacts: Listed[] = [];
  for (const name of (await unlessMissing(readdir(directory))) ?? [])
    if (name.endsWith(".tvt"))
      artifacts.push(await listArtifact(join(directory, name), encodeURIComponent(name)));
  if (artifacts.length === 0)
    throw new UsageError(`${directory} has no artifacts (*.tvt). Create them with trivet update create`);
  const kubernetes = artifacts.filter(({ manifest }) => manifest.name === KUBERNETES_PACKAGE);
  if (new Set(kubernetes.map(({ manifest }) => minorOf(manifest.version))).size > 1)
    throw new UsageError(
      `${directory} has several minor versions of Kubernetes. Give each minor version its own channel and directory`,
    );
  return artifacts.sort((one, other) => one.manifest.number - other.manifest.number);
}
