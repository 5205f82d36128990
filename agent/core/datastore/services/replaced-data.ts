import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { findReplacedPaths, openFile } from "../../store/backup/read-kept.ts";
import { REPLACED_KEY } from "../../store/data/replaced.ts";
import type { ObjectsService } from "../objects-service.ts";
import type { Replaced, ReplacedData } from "../sql-service.ts";

const TIMEOUT = { timeoutMs: 60_000 } as const;

export class ClusterReplacedData implements ReplacedData {
  readonly open = openFile;
  readonly #objects: ObjectsService;
  readonly #directory: string;

  constructor(objects: ObjectsService, directory: string) {
    this.#objects = objects;
    this.#directory = directory;
  }

  async keep(savedTo: "repository" | "file"): Promise<number> {
    if ((await this.find()) !== null)
      throw new TrivetError(
        "conflict",
        "The data that an earlier restore has replaced is not saved yet. Nothing was changed.",
      );
    const put = { kind: "put", key: REPLACED_KEY, body: Buffer.from(savedTo), revision: null } as const;
    return (await this.#objects.write([put], TIMEOUT)).revision;
  }

  async find(): Promise<Replaced | null> {
    const { object } = await this.#objects.get(REPLACED_KEY, { level: "linearizable", ...TIMEOUT });
    if (object === null) return null;
    const { revision } = object;
    const paths = findReplacedPaths(this.#directory, revision);
    return (paths.sql ?? paths.etcd) === undefined ? null : { revision, paths };
  }

  async release(revision: number): Promise<void> {
    await this.#objects
      .write([{ kind: "delete", key: REPLACED_KEY, revision }], TIMEOUT)
      .catch((error: unknown) => {
        if (!isTrivetError(error, "conflict")) throw error;
      });
  }
}
