import { isUtf8 } from "node:buffer";

/** Decodes UTF-8 strictly. Throws on invalid bytes, which `toString` would replace with U+FFFD. */
export function decodeUtf8(bytes: Buffer): string {
  if (isUtf8(bytes)) return bytes.toString();
  throw new Error("invalid UTF-8 (convert the file, for example with iconv -f latin1 -t utf8)");
}

/** Removes the brackets that a URL puts around an IPv6 address. */
export function withoutBrackets(hostname: string): string {
  return hostname.replace(/^\[(.*)\]$/, "$1");
}

/** Escapes control characters, so that the text can neither break a table nor control the terminal. */
export function printable(text: string): string {
  return text.replace(/\p{Cc}|\p{Zl}|\p{Zp}|\p{Bidi_Control}/gu, (character) => {
    const short = { "\n": "\\n", "\r": "\\r", "\t": "\\t" }[character];
    return short ?? `\\u${(character.codePointAt(0) ?? 0).toString(16).padStart(4, "0")}`;
  });
}
