/** HPACK, the header compression of HTTP/2 (RFC 7541). */

export type Headers = Readonly<Record<string, string>>;
type Field = readonly [name: string, value: string];

/** Limits the decoded size of a header list (section 4.1). A short block can expand to megabytes, since one byte can index a field. */
export const HEADER_LIST_BYTES_MAX = 8 * 1024;
/** The initial size of the dynamic table, which this server never raises. */
const TABLE_BYTES_MAX = 4_096;
const FIELD_OVERHEAD_BYTES = 32;

/** Appendix A. */
const STATIC_TABLE =
  `:authority :method=GET :method=POST :path=/ :path=/index.html :scheme=http :scheme=https :status=200 :status=204
  :status=206 :status=304 :status=400 :status=404 :status=500 accept-charset accept-encoding=gzip,deflate accept-language accept-ranges
  accept access-control-allow-origin age allow authorization cache-control content-disposition content-encoding content-language
  content-length content-location content-range content-type cookie date etag expect expires from host if-match if-modified-since
  if-none-match if-range if-unmodified-since last-modified link location max-forwards proxy-authenticate proxy-authorization range referer
  refresh retry-after server set-cookie strict-transport-security transfer-encoding user-agent vary via www-authenticate`
    .split(/\s+/)
    .map((field): Field => {
      const [name = "", value = ""] = field.replace(",", ", ").split("=");
      return [name, value];
    });

/**
 * The symbols of the Huffman code (appendix B), by code length. The code is canonical, so the lengths define it. gRPC allows only printable
 * ASCII in headers, so the longer codes of other bytes are left out.
 */
const HUFFMAN_SYMBOLS: Readonly<Record<number, string>> = {
  5: "012aceiost",
  6: " %-./3456789=A_bdfghlmnpru",
  7: ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
  8: "&*,;XZ",
  10: '!"()?',
  11: "'+|",
  12: "#>",
  13: "\0$@[]~",
  14: "^}",
  15: "<`{",
  19: "\\",
};
const HUFFMAN_BITS_MAX = 19;

/** Decodes the header blocks of one connection, in order. */
export class HeaderDecoder {
  /** The dynamic table, newest first. */
  readonly #table: Field[] = [];
  #tableBytes = 0;
  #tableBytesMax = TABLE_BYTES_MAX;
  #block: Buffer = Buffer.alloc(0);
  #at = 0;

  /** Decodes a block. If a name repeats, the last value wins. Invalid or oversized input throws a `RangeError`, ending the connection. */
  decode(block: Buffer): Headers {
    const headers: Record<string, string> = {};
    this.#block = block;
    this.#at = 0;
    for (let bytes = 0; this.#at < block.length; this.#evict()) {
      const field = this.#readField();
      if (field === null) continue;
      bytes += sizeOf(field);
      if (bytes > HEADER_LIST_BYTES_MAX) throw new RangeError("the headers are too large");
      headers[field[0]] = field[1];
    }
    return headers;
  }

  /** Reads one representation (section 6). Returns null for an update of the table's size. */
  #readField(): Field | null {
    const first = this.#block.readUInt8(this.#at);
    if (first & 0x80) return this.#lookUp(this.#readInteger(7));
    const isAdded = (first & 0x40) !== 0;
    if (!isAdded && first & 0x20) {
      this.#tableBytesMax = this.#readInteger(5);
      if (this.#tableBytesMax > TABLE_BYTES_MAX) throw new RangeError("the header table is too large");
      return null;
    }
    const index = this.#readInteger(isAdded ? 6 : 4);
    const field = [index === 0 ? this.#readString() : this.#lookUp(index)[0], this.#readString()] as const;
    if (isAdded) {
      this.#table.unshift(field);
      this.#tableBytes += sizeOf(field);
    }
    return field;
  }

  #evict(): void {
    while (this.#tableBytes > this.#tableBytesMax) this.#tableBytes -= sizeOf(this.#table.pop() ?? ["", ""]);
  }

  #lookUp(index: number): Field {
    const field = STATIC_TABLE[index - 1] ?? this.#table[index - 1 - STATIC_TABLE.length];
    if (field === undefined) throw new RangeError(`there is no header with index ${index}`);
    return field;
  }

  /** Section 5.1. */
  #readInteger(prefixBits: number): number {
    const mask = (1 << prefixBits) - 1;
    let value = this.#block.readUInt8(this.#at++) & mask;
    if (value < mask) return value;
    for (let shift = 0; shift < 28; shift += 7) {
      const byte = this.#block.readUInt8(this.#at++);
      value += (byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    throw new RangeError("an integer in a header is too long");
  }

  /** Section 5.2. */
  #readString(): string {
    const isHuffman = this.#block.readUInt8(this.#at) >= 0x80;
    const length = this.#readInteger(7);
    const bytes = this.#block.subarray(this.#at, this.#at + length);
    if (bytes.length < length) throw new RangeError("a header is truncated");
    this.#at += length;
    return isHuffman ? decodeHuffman(bytes) : bytes.toString("latin1");
  }
}

function sizeOf([name, value]: Field): number {
  return name.length + value.length + FIELD_OVERHEAD_BYTES;
}

function decodeHuffman(encoded: Uint8Array): string {
  const decoded: number[] = [];
  // `bits` counts the bits read for the current symbol. `offset` is their value minus the first Huffman code of that length.
  let offset = 0;
  let bits = 0;
  for (const byte of encoded) {
    for (let shift = 7; shift >= 0; shift--) {
      offset = 2 * offset + ((byte >> shift) & 1);
      const symbols = HUFFMAN_SYMBOLS[++bits] ?? "";
      if (offset < symbols.length) {
        decoded.push(symbols.charCodeAt(offset));
        offset = 0;
        bits = 0;
      } else if (bits < HUFFMAN_BITS_MAX) offset -= symbols.length;
      else throw new RangeError("a header is not printable ASCII");
    }
  }
  return Buffer.from(decoded).toString("latin1");
}

/**
 * Encodes a header block of ASCII literals (6.2.2). The block begins by setting the size of the dynamic table to 0, so it is valid whatever
 * size the client allows.
 */
export function encodeHeaders(headers: Headers): Buffer {
  const fields = Object.entries(headers).map(
    ([name, value]) => `\0${encodeString(name)}${encodeString(value)}`,
  );
  return Buffer.from(`\x20${fields.join("")}`, "latin1");
}

/** Encodes a string of under 16 KiB with its length prefix (sections 5.1 and 5.2). Each character of the result stands for a byte. */
function encodeString(text: string): string {
  const rest = text.length - 0x7f;
  const length =
    rest < 0 ? [text.length] : rest < 0x80 ? [0x7f, rest] : [0x7f, (rest & 0x7f) | 0x80, rest >> 7];
  return String.fromCharCode(...length) + text;
}
