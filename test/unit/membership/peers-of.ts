import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";

/** The properties of a peer that a test overrides. */
export interface PeerOverrides {
  readonly up?: boolean;
  readonly clusterId?: string | null;
  readonly memberId?: string | null;
  readonly role?: string;
  readonly leader?: string | null;
  readonly term?: number;
  readonly extra?: Readonly<Record<string, unknown>>;
}

/** Peers by ID, as the bus sees them. By default they are up, belong to the cluster "one", and follow node "aaa...". */
export function peersOf(overrides: Readonly<Record<string, PeerOverrides>>): ReadonlyMap<string, Peer> {
  const peers = Object.entries(overrides).map(([nodeId, each]): [string, Peer] => {
    const { up = true, leader = "a".repeat(32), term = 5, extra, ...body } = each;
    const known = { name: "", version: "1", clusterId: "one", api: null, broker: null, role: "voter" };
    const raft = { term, leader };
    const memberId = memberIdOf(nodeId, "00000001");
    const presence = { ...known, memberId, ...body, raft, ...(extra && { extra }) };
    return [nodeId, { nodeId, epoch: 1, presence, up, suspect: false }];
  });
  return new Map(peers);
}
