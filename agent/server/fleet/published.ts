import type { KeyObject } from "node:crypto";
import { mkdirSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { messageOf, TrivetError, unlessInvalid } from "../../platform/trivet-error.ts";
import { type FleetDocument, openDocument } from "../../protocol/documents/fleet-document.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { hashDocument } from "../../protocol/reports/report-format.ts";
import { openRevocations, type RevocationList } from "../../protocol/tunnel/grant.ts";
import { FLEET_FILE, type Fleet } from "./fleet-file.ts";

/** This directory has a copy of each signed message that head office has published, because a broker may lose its retained messages. */
export const PUBLISHED = "published";

export interface Signed<Content> {
  readonly bytes: Buffer;
  readonly content: Content;
  /** See `hashDocument`. */
  readonly digest: string;
}

interface CopyOptions<Content> {
  readonly topic: string;
  /** Null to keep the message only in memory. */
  readonly file: string | null;
  /** Returns null, or throws a `TrivetError`, unless the message belongs on this topic and is signed with the current key. */
  open(bytes: Buffer): Content | null;
  versionOf(content: Content): number;
  /** Of two messages with one version, keep the first, as a site does. That suits a caller that sees them in the broker's order. */
  readonly keepsFirst?: boolean;
}

/** The newest message of one retained topic, as far as the file in `published/` and the broker have shown. */
export class Copy<Content> {
  readonly topic: string;
  readonly #path: string | null;
  readonly #options: CopyOptions<Content>;
  #newest: Signed<Content> | null = null;

  constructor(options: CopyOptions<Content>) {
    this.topic = options.topic;
    this.#path = options.file && `${PUBLISHED}/${options.file}`;
    this.#options = options;
    this.update(null);
  }

  get newest(): Signed<Content> | null {
    return this.#newest;
  }

  /** Returns null if the message is forged, belongs on another topic, or is signed only with a revoked key. */
  open(bytes: Buffer): Signed<Content> | null {
    if (this.#newest?.bytes.equals(bytes)) return this.#newest;
    const content = unlessInvalid(() => this.#options.open(bytes));
    // Copy the bytes, because a payload is a view that would keep a whole chunk from the socket in memory.
    return content && { bytes: Buffer.from(bytes), content, digest: hashDocument(bytes) };
  }

  /**
   * Takes in the file, which another command may have written, and the broker's message. Returns the newest. If two desks have used the
   * same version, the broker's message wins, because the sites get that one. But see `keepsFirst`.
   */
  update(received: Buffer | null): Signed<Content> | null {
    const { versionOf, keepsFirst } = this.#options;
    for (const bytes of [this.readFile(), received]) {
      const found = bytes && this.open(bytes);
      if (!found) continue;
      const lead = this.#newest ? versionOf(found.content) - versionOf(this.#newest.content) : 1;
      if (lead > 0 || (lead === 0 && !keepsFirst)) this.#newest = found;
    }
    return this.#newest;
  }

  /** Returns the file's bytes without verifying them, or null if there is no file. */
  readFile(): Buffer | null {
    try {
      return this.#path === null ? null : readFileSync(this.#path);
    } catch (cause) {
      if (systemErrorCode(cause) === "ENOENT") return null;
      throw new TrivetError("command-failed", `Cannot read ${this.#path}: ${messageOf(cause)}`, { cause });
    }
  }

  /** Replaces the file, whatever version it has: a new key may start with a lower one. Throws `command-failed`. */
  save(bytes: Buffer): void {
    if (this.#path === null) return void this.update(bytes);
    // `replaceFileAt` has one temporary name for all writers, but a command and the collector save each document at the same moment.
    const unfinished = `${this.#path}.${process.pid}.new`;
    try {
      mkdirSync(PUBLISHED, { recursive: true });
      try {
        writeFileSync(unfinished, bytes, { flush: true });
        renameSync(unfinished, this.#path);
      } finally {
        rmSync(unfinished, { force: true });
      }
    } catch (cause) {
      const message = `The broker has the document, but its copy cannot be written to ${this.#path}: ${messageOf(cause)}`;
      throw new TrivetError("command-failed", message, { cause });
    }
    this.update(null);
  }
}

/** What head office has published with the fleet's current key. Each file is read when it is first needed. */
export class Published {
  readonly #fleet: string;
  readonly #keys: readonly KeyObject[];
  readonly #documents = new Map<string, Copy<FleetDocument>>();
  #revocations: Copy<RevocationList> | null = null;

  constructor({ fleet, operators }: Fleet) {
    this.#fleet = fleet;
    this.#keys = operators.slice(-1).map((pem) => parseTrustedKey(pem, FLEET_FILE));
  }

  /** The site "" stands for the fleet-wide document. */
  document(site: string): Copy<FleetDocument> {
    const copy = this.#documents.get(site) ?? this.#readDocument(site);
    this.#documents.set(site, copy);
    return copy;
  }

  get revocations(): Copy<RevocationList> {
    this.#revocations ??= new Copy({
      topic: fleetTopics({ fleet: this.#fleet, site: "" }).revoked,
      file: "revoked.json",
      open: (bytes) => {
        const { content } = openRevocations(bytes, this.#keys);
        return content.fleet === this.#fleet ? content : null;
      },
      versionOf: ({ signedMs }) => signedMs,
    });
    return this.#revocations;
  }

  /** Returns the versions of the two documents that the site should have. */
  versionsFor(site: string): Record<"fleet" | "site", number | undefined> {
    const versionOf = (each: string) => this.document(each).newest?.content.version;
    return { fleet: versionOf(""), site: versionOf(site) };
  }

  #readDocument(site: string): Copy<FleetDocument> {
    const topics = fleetTopics({ fleet: this.#fleet, site });
    return new Copy({
      topic: site === "" ? topics.fleet : topics.site,
      file: site === "" ? "fleet.json" : `site-${site}.json`,
      open: (bytes) => {
        const { content } = openDocument(bytes, this.#keys);
        return content.fleet === this.#fleet && (content.site ?? "") === site ? content : null;
      },
      versionOf: ({ version }) => version,
    });
  }
}

/** Returns this directory's copy of a site's document, or of the fleet-wide one for the site "". Null if none has the current key. */
export function readPublished(fleet: Fleet, site: string): Signed<FleetDocument> | null {
  return new Published(fleet).document(site).newest;
}
