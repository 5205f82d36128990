import type { Directory } from "../../agent/platform/files/directory.ts";
import type { DiskOperation } from "./memory-directory.ts";

/** Wraps `directory` so that `before` runs before each call. If it throws, the call fails with that error. */
export function interceptedDirectory(
  directory: Directory,
  before: (operation: DiskOperation) => void,
): Directory {
  const call = async <Result>(operation: DiskOperation, act: () => Promise<Result>): Promise<Result> => {
    before(operation);
    return await act();
  };
  return {
    path: directory.path,
    list: () => call("list", () => directory.list()),
    rename: (from, to) => call("rename", () => directory.rename(from, to)),
    remove: (name) => call("remove", () => directory.remove(name)),
    sync: () => call("sync-directory", () => directory.sync()),
    open: async (name) => {
      const file = await call("open", () => directory.open(name));
      return {
        size: () => call("size", () => file.size()),
        read: (offset, length) => call("read", () => file.read(offset, length)),
        write: (offset, bytes) => call("write", () => file.write(offset, bytes)),
        sync: () => call("sync", () => file.sync()),
        close: () => call("close", () => file.close()),
      };
    },
  };
}
