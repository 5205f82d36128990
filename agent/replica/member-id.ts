import { TrivetError } from "../platform/trivet-error.ts";
import type { MemberId } from "../raft/types.ts";

/**
 * A member is one incarnation of a node's Raft data. Its ID is `<node id>.<8 hex digits>`, so the node can be derived from the ID. The
 * incarnation is chosen at random when the data directory is created.
 */
const MEMBER_ID = /^([0-9a-f]{32})\.([0-9a-f]{8})$/;

export function memberIdOf(nodeId: string, incarnation: string): MemberId {
  const memberId = `${nodeId}.${incarnation}`;
  splitMemberId(memberId);
  return memberId;
}

export function nodeIdOf(member: MemberId): string {
  return splitMemberId(member).nodeId;
}

export function isMemberId(value: unknown): value is MemberId {
  return typeof value === "string" && MEMBER_ID.test(value);
}

export function incarnationOf(member: MemberId): string {
  return splitMemberId(member).incarnation;
}

function splitMemberId(member: MemberId): { readonly nodeId: string; readonly incarnation: string } {
  const [, nodeId, incarnation] = MEMBER_ID.exec(member) ?? [];
  if (nodeId === undefined || incarnation === undefined) {
    throw new TrivetError(
      "malformed-message",
      `Invalid member ID "${member}": expected <32 hex digits>.<8 hex digits>.`,
    );
  }
  return { nodeId, incarnation };
}
