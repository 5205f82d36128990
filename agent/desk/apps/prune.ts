import type { Output } from "../../cli/command.ts";
import { count } from "../../platform/text/count.ts";
import { knownFleet } from "../../server/fleet/fleet-file.ts";
import { type Connection, findOfficeLogin } from "../../server/fleet/with-broker.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";
import { listSoftware } from "../fleet/install.ts";
import { ARTIFACTS, Repository } from "../fleet/registry.ts";
import { asOperator } from "./publisher.ts";
import { Session } from "./session.ts";

export interface PruneRequest {
  readonly connection: Connection;
  /** How many releases of each app stay, and how many artifacts, beside those in use. */
  readonly keep: number;
}

/** Deletes old releases and artifacts from the registry. Its garbage collection then frees their blobs. */
export async function prune({ connection, keep }: PruneRequest): Promise<Output> {
  const fleet = knownFleet();
  /** `used` has the hashes that must stay. A tag is a number, and the start of a hash. */
  const pruneOne = async (repository: Repository, used: readonly string[]): Promise<number> => {
    const tags = (await repository.listTags()).filter((tag) => /^\d+-[0-9a-f]{12}$/.test(tag));
    const old = tags.sort((one, other) => Number.parseInt(other, 10) - Number.parseInt(one, 10)).slice(keep);
    const unused = old.filter((tag) => !used.some((sha256) => sha256.startsWith(tag.slice(-12))));
    for (const tag of unused) await repository.remove(tag);
    return unused.length;
  };
  const publisher = asOperator(fleet, artifactKeyFlag("artifact-key").read());
  await using session = await Session.connect({ connection }, publisher);
  let releases = 0;
  for (const name of session.names) {
    const { repository, document } = await session.open(name);
    const targets = [document.all, ...Object.values(document.sites), document.rollout?.target];
    const used = [document.latest, ...targets.map((target) => target?.release)].flatMap(
      (id) => id?.sha256 ?? [],
    );
    releases += await pruneOne(repository, used);
  }
  const documents = await session.broker.documents(["", ...session.broker.sites]);
  const used = [...documents.values()].flatMap(listSoftware).map(({ sha256 }) => sha256);
  const artifacts = await pruneOne(
    new Repository(fleet, ARTIFACTS, findOfficeLogin("operator"), connection),
    used,
  );
  return {
    result: { releases, artifacts },
    text: [
      `Deleted ${count(releases, "release")} and ${count(artifacts, "artifact")}.`,
      fleet.hasServer
        ? "The server frees their space within a day."
        : "Your registry's garbage collection frees their space.",
    ],
  };
}
