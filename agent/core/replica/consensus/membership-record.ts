import { list, struct, text } from "../../../platform/encoding/codec.ts";
import { CONFIGURATION } from "../../log/log-record.ts";
import { membersOf } from "../../raft/quorum.ts";
import {
  type Configuration,
  type MemberId,
  NO_CONFIGURATION,
  type PlacedConfiguration,
} from "../../raft/types.ts";
import type { StoredConfiguration } from "../../store/data/types.ts";

/** The number of former members' IDs to remember. Forgetting older IDs is safe, because a random ID is very unlikely to come up again. */
export const RETIRED_MAX = 4096;

/**
 * The current and former members, as recorded in the store and in snapshots. A former member's ID must never rejoin, because the member may
 * have lost the record of its vote, and could then vote twice in one term.
 */
export interface MembershipRecord {
  readonly configuration: Configuration;
  /** Former members in the order in which they left. None of them is in `configuration`. */
  readonly retired: readonly MemberId[];
}

/**
 * Returns the record after applying `configuration` to `before`, which is null for the first configuration. The function is pure, so all
 * nodes get the same result. Outgoing voters of a joint configuration still count as members.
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

/** Returns the configuration from a store's or a snapshot's record, or `NO_CONFIGURATION` for null. Throws `malformed-message`. */
export function placedConfiguration(stored: StoredConfiguration | null): PlacedConfiguration {
  if (stored === null) return NO_CONFIGURATION;
  return { index: stored.index, configuration: MEMBERSHIP_RECORD.decode(stored.bytes).configuration };
}
