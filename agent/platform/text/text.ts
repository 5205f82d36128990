import { isUtf8 } from "node:buffer";

/**
 * Decodes a text file, without its byte order mark. Throws on invalid bytes, which `toString` would replace with U+FFFD. Also throws on
 * NUL, which no text has: without a byte order mark, ASCII in UTF-16 is valid UTF-8.
 */
export function decodeUtf8(bytes: Buffer): string {
  if (isUtf8(bytes) && !bytes.includes(0)) return new TextDecoder().decode(bytes);
  throw new Error("invalid UTF-8. If the text is in UTF-16 or Windows-1252, save it as UTF-8");
}

/** Removes the brackets that a URL puts around an IPv6 address. */
export function withoutBrackets(hostname: string): string {
  return hostname.replace(/^\[(.*)\]$/, "$1");
}

/** Escapes control characters, so that the text can neither break a table nor control the terminal. */
export function printable(text: string): string {
  // A table has millions of texts, and `replace` is slow even if it finds nothing.
  if (!/[^ -~]/.test(text)) return text;
  return text.replace(/\p{Cc}|\p{Zl}|\p{Zp}|\p{Bidi_Control}/gu, (character) => {
    const short = { "\n": "\\n", "\r": "\\r", "\t": "\\t" }[character];
    return short ?? `\\u${(character.codePointAt(0) ?? 0).toString(16).padStart(4, "0")}`;
  });
}
