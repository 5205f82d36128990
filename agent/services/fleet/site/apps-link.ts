import type { Problem } from "../../../core/status/problems.ts";
import type { SiteDocuments } from "../document/desired-state.ts";
import type { Enrolment } from "./enrolment.ts";

/** What the fleet's code knows of `services/apps/`, which is loaded only once the fleet has an app. */
export interface AppsLink {
  /** Plain JSON that this box announces to the others. */
  readonly presence: object;
  /** The number of the release that each installed app runs. */
  readonly running: Readonly<Record<string, number>>;
  /** The apps' problems. They are the same on every node. */
  readonly problems: readonly Problem[];
  /** The documents that this node has refused. Only the node with the uplink has any. */
  readonly refusals: readonly Problem[];
  /** Each app's signed report. A report stays the same object until it changes. */
  readonly reports: ReadonlyMap<string, Buffer>;
  /** Calls `listener` when the reports may have changed. */
  onChanged(listener: () => void): void;
  follow(input: AppsInput): void;
  /** Takes a message from the broker, which is untrusted. */
  onMessage(message: AppMessage): void;
  /** Call this when the node no longer has the uplink. */
  forgetOffered(): void;
}

export interface AppsInput {
  readonly enrolment: Enrolment;
  readonly documents: SiteDocuments;
  readonly etag: string;
  /** The stored catalog, as signed. */
  readonly catalog: Uint8Array | undefined;
  /** The `presence` of the other reachable boxes, by node id. */
  readonly peers: ReadonlyMap<string, object>;
}

export interface AppMessage {
  readonly kind: "catalog" | "sealingKeys" | "document";
  /** Empty unless the message is an app's document. */
  readonly app: string;
  readonly bytes: Buffer;
}
