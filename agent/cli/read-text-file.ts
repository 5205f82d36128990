import { readSmallFile } from "../platform/files/read-small-file.ts";
import { decodeUtf8 } from "../platform/text/text.ts";
import { messageOf } from "../platform/trivet-error.ts";
import { UsageError } from "./command.ts";

/** Reads a UTF-8 file that the user has named. Throws a `UsageError` if that fails. */
export function readTextFile(path: string): string {
  try {
    return decodeUtf8(readSmallFile(path));
  } catch (error) {
    throw new UsageError(`Cannot read ${path}: ${messageOf(error)}`);
  }
}
