import { mkdir, mkdtemp, readFile, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { type Backup, backupArguments, DATABASE } from "../../../agent/protocol/backups/backup.ts";
import { type Repository, repositoriesOf } from "../../../agent/protocol/backups/repository.ts";
import { type ResticOptions, runRestic } from "../../../agent/protocol/backups/restic.ts";
import { parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { type Desk, WAIT_MS } from "./desk.ts";

/** Whoever has a site's card. It uses the site's repositories as a box does, but a test chooses the contents and the times. */
export class BackupClient {
  readonly repositories: readonly Repository[];
  readonly #directory: string;

  private constructor(repositories: readonly Repository[], directory: string) {
    this.repositories = repositories;
    this.#directory = directory;
  }

  /** Reads the site file as it is now. */
  static async of(desk: Desk, site: string, backupTo: string | null = null): Promise<BackupClient> {
    const enrolment = parseEnrolment(await desk.read(`secrets/${site}.site`));
    const repositories = repositoriesOf({ enrolment, backupTo, backupPassword: null, bytesPerS: null });
    return new BackupClient(repositories, await mkdtemp(desk.path("box-")));
  }

  get open(): Repository {
    return this.#find(() => true);
  }

  #options(): ResticOptions {
    return { directory: this.#directory, cwd: this.#directory, signal: AbortSignal.timeout(WAIT_MS) };
  }

  /** Backs up a database that `sql` creates, and one more file. */
  async backUp(contents: string | Buffer, takenMs = Date.now(), sql = "CREATE TABLE t (a)"): Promise<void> {
    const pathOf = (name: string) => join(this.#directory, DATABASE, name);
    await rm(pathOf(""), { recursive: true, force: true });
    await mkdir(pathOf(""));
    await writeFile(pathOf("file"), contents);
    await writeFile(pathOf("manifest.json"), JSON.stringify({ hasEtcd: false, kubernetes: null }));
    {
      using database = new DatabaseSync(pathOf("app.db"));
      database.exec(sql);
    }
    const { size } = await stat(pathOf("app.db"));
    await this.open.create(this.#options());
    const parts = [{ name: DATABASE, bytes: size + contents.length, claim: null }];
    await runRestic(this.open.access, backupArguments({ cluster: "c1", parts, takenMs }), this.#options());
  }

  async list(): Promise<Backup[]> {
    const backups: Backup[] = [];
    for (const repository of this.repositories) backups.push(...(await repository.list(this.#options())));
    return backups;
  }

  /** Resolves with the file that `backUp` has stored. Nothing comes from restic's cache. */
  async restore(backup: Backup | undefined): Promise<string> {
    const { access } = this.#find(({ id }) => id === backup?.repository);
    for (const name of ["cache", "restored"])
      await rm(join(this.#directory, name), { recursive: true, force: true });
    await runRestic(access, ["restore", `${backup?.id}`, "--target=restored"], this.#options());
    return readFile(join(this.#directory, "restored", DATABASE, "file"), "utf8");
  }

  #find(isWanted: (repository: Repository) => boolean): Repository {
    const found = this.repositories.find(isWanted);
    if (found === undefined) throw new Error("the site has no such repository");
    return found;
  }
}
