import { exportDatabase } from "../backup/export-database.ts";
import { validateUpload } from "../backup/validate-upload.ts";
import { checkFiles } from "../engine/database-check.ts";
import { hashRows } from "../engine/hash-rows.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import type { FileJob, FileJobResults } from "./worker-thread.ts";

/** The body of a thread that `runFileThread` has started. */
export async function doFileJob(wasm: SqliteWasm, job: FileJob): Promise<FileJobResults[FileJob["kind"]]> {
  switch (job.kind) {
    case "check":
      return checkFiles(wasm, job.paths);
    case "hash":
      return hashRows(wasm, job.paths);
    case "export":
      return exportDatabase(wasm, job);
    case "validate":
      return validateUpload(wasm, job);
  }
}
