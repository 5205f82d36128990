import { checked } from "../../agent/platform/encoding/codec.ts";

/** CBOR without a schema, to inspect messages and to forge malformed ones. */
export const RAW = checked<unknown>("anything", () => true);
