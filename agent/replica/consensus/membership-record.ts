import { CONFIGURATION } from "../../log/log-record.ts";
import { list, struct, text } from "../../platform/codec.ts";
import { membersOf } from "../../raft/quorum.ts";
import {
  type Configuration,
  type MemberId,
  NO_CONFIGURATION,
  type PlacedConfiguration,
} from "../../raft/types.ts";
import type { StoredConfiguration } from "../../store/data/types.ts";

/** Ids that are remembered. The incarnation in an id is random, so that one who left so long ago does not come back by chance. */
export const RETIRED_MAX = 4096;

/**
 * The membership as the store keeps it and snapshots carry it: who belongs to the cluster, and who ever left. An id that left
 * stands for a vote that may be lost, and must never come back (design: a member is one incarnation).
 */
export interface MembershipRecord {
  readonly configuration: Configuration;
  /** In the order in which they left; never members of `configuration`. */
  readonly retired: readonly MemberId[];
}

/**
 * The record once `configuration` is applied on top of `before`, null if it is the first. Depends on nothing else, so that
 * all nodes come to the same. While a configuration is joint, those who are to leave still belong to it.
 */
export function nextRecord(before: MembershipRecord | null, configuration: Configuration): MembershipRecord {
  const members = membersOf(configuration);
  const left = before === null ? [] : [...membersOf(before.configuration)].filter((id) => !members.has(id));
  const retired = [...(before?.retired ?? []).filter((id) => !members.has(id)), ...left];
  return { configuration, retired: retired.slice(-RETIRED_MAX) };
}

export const MEMBERSHIP_RECORD = struct<MembershipRecord>({
  configuration: CONFIGURATION,
  retired: list(text),
});

/** Returns the configuration in the record of the store or of a snapshot, or `NO_CONFIGURATION` without one. Throws `malformed-message`. */
export function placedConfiguration(stored: StoredConfiguration | null): PlacedConfiguration {
  if (stored === null) return NO_CONFIGURATION;
  return { index: stored.index, configuration: MEMBERSHIP_RECORD.decode(stored.bytes).configuration };
}
