/** The JSON object in this text, or in these UTF-8 bytes. Null for anything else, whatever the input is. */
export function parseJsonObject(input: string | Uint8Array): Readonly<Record<string, unknown>> | null {
  try {
    const value = JSON.parse(typeof input === "string" ? input : Buffer.from(input).toString());
    return typeof value === "object" && !Array.isArray(value) ? value : null;
  } catch {
    return null;
  }
}
