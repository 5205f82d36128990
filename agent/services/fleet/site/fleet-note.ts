export interface FleetNote {
  readonly what: string;
  /** The node's name, if the note concerns only one node. */
  readonly node?: string;
  readonly is:
    | "refused"
    | "failed"
    | "waiting"
    | "partly ignored"
    | "unreachable"
    | "revoked"
    | "overridden"
    | "not confirmed"
    /** A software update is waiting for the update window, for the turn, or for a box. */
    | "pending"
    | "updating"
    /** Software failed earlier, and the documents no longer ask for it. */
    | "rolled back"
    | "expired";
  readonly why: string;
  /** For `refused`, the document's `hashDocument`, if the document could be read. For `failed`, the `etag` of the documents that failed. */
  readonly digest?: string;
}

export function describeNote({ what, node, is, why }: FleetNote): string {
  return `${what}${node ? ` on ${node}` : ""} ${is}: ${why}`;
}
