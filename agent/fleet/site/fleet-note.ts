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
    /** Software waits for the update window, for its turn, or for a box. */
    | "pending"
    | "updating"
    /** Software failed earlier, and the documents no longer ask for it. */
    | "rolled back"
    | "expired";
  readonly why: string;
  /** What the note refers to: the `hashDocument` of a refused document (absent if unreadable), or the `etag` of documents that failed. */
  readonly digest?: string;
}

export function describeNote({ what, node, is, why }: FleetNote): string {
  return `${what}${node ? ` on ${node}` : ""} ${is}: ${why}`;
}
