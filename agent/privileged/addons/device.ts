import { statSync } from "node:fs";

/** The prefix of the resources that ConfigMaps define. */
export const RESOURCE_PREFIX = "trivet.local/";

export interface Device {
  readonly resource: string;
  /**
   * The device's path or CDI name, then `@` and the device numbers of its files. The kubelet stores the id with each allocation, so it
   * still tells which device a pod holds after a link has changed or the add-on has restarted.
   */
  readonly id: string;
}

/** Returns the device that consists of the files at `paths`, or no device if one of them is missing. */
export function findDevice(resource: string, name: string, paths: readonly string[]): readonly Device[] {
  try {
    return [{ resource, id: `${name}@${paths.map(numberOf).join()}` }];
  } catch {
    // A file may vanish at any moment, and its links may outlive it.
    return [];
  }
}

/** Follows links. A directory of devices, such as `/dev/snd`, has no device number, so its inode identifies it. */
function numberOf(path: string): string {
  const file = statSync(path);
  if (file.isCharacterDevice()) return `c${file.rdev}`;
  return file.isBlockDevice() ? `b${file.rdev}` : `${file.dev}:${file.ino}`;
}

/** Returns the device's path or CDI name. */
export function nameOf({ id }: Pick<Device, "id">): string {
  return id.slice(0, id.lastIndexOf("@"));
}

function numbersOf({ id }: Device): readonly string[] {
  return id.slice(id.lastIndexOf("@") + 1).match(/[^,]+/g) ?? [];
}

export function isSame(a: Device, b: Device): boolean {
  return a.resource === b.resource && a.id === b.id;
}

/** True if both give access to the same hardware, under whatever names. */
export function overlaps(a: Device, b: Device): boolean {
  return numbersOf(a).some((number) => numbersOf(b).includes(number));
}
