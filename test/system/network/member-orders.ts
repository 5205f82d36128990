/** The commands that `member-child.ts` accepts. */
export type Order =
  /** Only one node founds a cluster. Its own member must be among the voters. */
  | { readonly kind: "found"; readonly clusterId: string; readonly voters: readonly string[] }
  | { readonly kind: "join"; readonly clusterId: string }
  /** For the leader: see `Replica.changeMembers`. */
  | { readonly kind: "change"; readonly voters: readonly string[]; readonly learners: readonly string[] };

/** `done`, or an error code. */
export interface OrderAnswer {
  readonly code: string;
}
