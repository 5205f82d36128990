import { TrivetError } from "../../platform/trivet-error.ts";
import type { MemberId } from "../raft/types.ts";

/**
 * A member is one incarnation of a node's Raft data. Its ID is `<node id>.<8 hex digits>`, so the node can be derived from the ID. The
 * incarnation is chosen at random when the data directory is created.
 */
const MEMBER_ID = /^[0-9a-f]{32}\.[0-9a-f]{8}$/;
const NODE_ID_LENGTH = 32;

/** Builds a member ID. Throws `malformed-message` if either part is invalid. */
export function memberIdOf(nodeId: string, incarnation: string): MemberId {
  const member = `${nodeId}.${incarnation}`;
  if (MEMBER_ID.test(member)) return member;
  throw new TrivetError(
    "malformed-message",
    `Invalid member ID "${member}": expected <32 hex digits>.<8 hex digits>.`,
  );
}

export function isMemberId(value: unknown): value is MemberId {
  return typeof value === "string" && MEMBER_ID.test(value);
}

export function nodeIdOf(member: MemberId): string {
  return member.slice(0, NODE_ID_LENGTH);
}

export function incarnationOf(member: MemberId): string {
  return member.slice(NODE_ID_LENGTH + 1);
}
