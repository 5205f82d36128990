import { createHash } from "node:crypto";
import { anyObject, type Codec, convert, json, object, text, where, withFormat } from "../codec.ts";

/** A JSON file `{"format": 1, "sha256": "...", "record": {...}}`. The file is malformed if the checksum does not match the record. */
export function checksummedJson<T>(format: number, codec: Codec<T>): Codec<T> {
  const file = where(
    withFormat(format, object({ sha256: text, record: anyObject })),
    "a matching checksum",
    ({ sha256, record }) => sha256 === checksumOf(record),
  );
  const store = (value: T) => {
    const record = anyObject.read(codec.write(value));
    return { sha256: checksumOf(record), record };
  };
  return json(convert(file, store, ({ record }) => codec.read(record)));
}

function checksumOf(record: object): string {
  return createHash("sha256").update(JSON.stringify(record)).digest("hex");
}
