import { constants } from "node:os";
import { getSystemErrorName } from "node:util";

/**
 * Copies extended attributes, which include POSIX ACLs and file capabilities. Node has no calls for them, so this uses those of libc,
 * although `node:ffi` is experimental. No program fits: `cp` never removes an attribute, a process for each file would outlast the pause of
 * the pods, and `getfattr -R` and rsync walk by path, where a pod can swap a directory for a link.
 */

/** Linux's limit for a value, and for a file's list of names. */
const BYTES_MAX = 64 * 1024;
/** The box's policy sets this label, and not the app. */
const OMITTED = "security.selinux";
const { ENODATA, ENOTSUP } = constants.errno;

const buffer = Buffer.alloc(BYTES_MAX);
let loaded: ReturnType<typeof loadLibc> | undefined;

function loadLibc() {
  const ffi = process.getBuiltinModule("node:ffi");
  const { functions } = ffi.dlopen(null, {
    __errno_location: { return: "pointer" },
    listxattr: { arguments: ["pointer", "pointer", "u64"], return: "i64" },
    getxattr: { arguments: ["pointer", "pointer", "pointer", "u64"], return: "i64" },
    setxattr: { arguments: ["pointer", "pointer", "pointer", "u64", "i32"], return: "i32" },
    removexattr: { arguments: ["pointer", "pointer"], return: "i32" },
  });
  const errnoPointer = functions.__errno_location();
  /** Returns a call's result, or null if it has failed with the error `tolerated`. Otherwise throws the system's error. */
  const check = (result: number | bigint, tolerated?: number): number | null => {
    if (result >= 0) return Number(result);
    const errno = ffi.getInt32(errnoPointer);
    if (errno === tolerated) return null;
    const code = getSystemErrorName(-errno);
    throw Object.assign(new Error(`${code}: cannot copy an extended attribute`), { code, errno: -errno });
  };
  return { ...functions, check };
}

/** Gives `to` exactly the attributes of `from`, and writes only those that differ. Paths are in Latin-1, and links are followed. */
export function copyExtendedAttributes(from: string, to: string): void {
  loaded ??= loadLibc();
  const { setxattr, removexattr, check } = loaded;
  const wanted = readAll(loaded, from);
  const present = readAll(loaded, to);
  for (const name of present.keys()) if (!wanted.has(name)) check(removexattr(cString(to), cString(name)));
  for (const [name, value] of wanted)
    if (present.get(name)?.equals(value) !== true)
      check(setxattr(cString(to), cString(name), value, BigInt(value.length), 0));
}

function readAll(
  { listxattr, getxattr, check }: NonNullable<typeof loaded>,
  path: string,
): ReadonlyMap<string, Buffer> {
  const listBytes = check(listxattr(cString(path), buffer, BigInt(BYTES_MAX)), ENOTSUP) ?? 0;
  const all = new Map<string, Buffer>();
  for (const name of buffer.toString("latin1", 0, listBytes).split("\0")) {
    if (name === "" || name === OMITTED) continue;
    // The pod may just have removed it.
    const bytes = check(getxattr(cString(path), cString(name), buffer, BigInt(BYTES_MAX)), ENODATA);
    if (bytes !== null) all.set(name, Buffer.from(buffer.subarray(0, bytes)));
  }
  return all;
}

function cString(text: string): Buffer {
  return Buffer.from(`${text}\0`, "latin1");
}
