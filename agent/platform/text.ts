import { isUtf8 } from "node:buffer";

/** Decodes UTF-8 strictly. Throws on invalid bytes, which `toString` would replace with U+FFFD. */
export function decodeUtf8(bytes: Buffer): string {
  if (isUtf8(bytes)) return bytes.toString();
  throw new Error("invalid UTF-8 (convert the file, for example with iconv -f latin1 -t utf8)");
}

/** Parses a JSON object from text or UTF-8 bytes. Returns null for any other input, and never throws. */
export function parseJsonObject(input: string | Uint8Array): Readonly<Record<string, unknown>> | null {
  try {
    const value = JSON.parse(typeof input === "string" ? input : Buffer.from(input).toString());
    return typeof value === "object" && !Array.isArray(value) ? value : null;
  } catch {
    return null;
  }
}
