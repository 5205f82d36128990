import type { KeyObject } from "node:crypto";
import { createHash } from "node:crypto";
import * as v from "valibot";
import { integer, object, type Parsed, record, text } from "../../core/config/schema.ts";
import { TrivetError, unlessInvalid } from "../../platform/trivet-error.ts";
import { openJson } from "../keys/signature.ts";
import { type Health, healthOf, PROBLEMS } from "./reported-problems.ts";

/**
 * The report that a site signs and retains on the broker. A stolen box can sign anything, so every report passes this schema, which also
 * bounds its size. The code behind `openReport` can rely on the types, but not on the truth of any value.
 */

/** The list is capped because a report must fit into one message, and may be sent over a metered link. */
export const BOXES_MAX = 20;
const WORD_LENGTH_MAX = 200;
export const NAMES_MAX = 200;

export const NODE_ID = text("a node's id", /^[0-9a-f]{32}$/);
const WORD = v.pipe(
  v.string(),
  v.transform((word) => word.slice(0, WORD_LENGTH_MAX)),
);
const COUNT = integer(0);
/** A Unix time in seconds. */
const SECONDS = integer(0);

function byName<Value extends v.GenericSchema>(value: Value) {
  return v.pipe(
    record(v.pipe(v.string(), v.maxLength(WORD_LENGTH_MAX)), value),
    v.check((found) => Object.keys(found).length <= NAMES_MAX),
  );
}

const BOX = object({
  id: NODE_ID,
  name: WORD,
  isVoter: v.boolean(),
  /** The release of the box's agent, or null if the box is unreachable. */
  agent: v.nullable(WORD),
  /** The version of the Node that runs the agent. Left out if the box is unreachable, or if it or the reporting box runs 0.1.0. */
  nodeVersion: v.exactOptional(WORD),
});
export type BoxReport = Parsed<typeof BOX>;

const REPORT = object({
  site: WORD,
  /** By the site's clock. */
  at: SECONDS,
  /**
   * If several states apply, the first one in this list is reported. `refused` therefore implies that the site has finished applying the
   * documents that it did accept. `waiting` means that a software update is pending or stuck. For `incomplete`, see `isGap`.
   */
  state: v.picklist(["failed", "applying", "waiting", "refused", "incomplete", "applied"]),
  /** Worst first. */
  problems: PROBLEMS,
  /** A hash of the fleet document and the site document. It is equal on all sites that have the same documents. */
  etag: WORD,
  /** The versions of the documents that the site has accepted. */
  seen: object({ fleet: v.nullable(COUNT), site: v.nullable(COUNT) }),
  /** The ids of the operator keys that the site trusts. */
  trusts: v.pipe(v.array(WORD), v.maxLength(NAMES_MAX)),
  /** The Unix time in milliseconds of the newest list of revoked grants that all running boxes have, or 0. */
  revokedMs: COUNT,
  /** The `shortId` of the site's cluster. It changes when the site is recovered or rebuilt. */
  cluster: WORD,
  /** The id of the cluster key, which does not reveal the key. */
  clusterKey: WORD,
  /** The highest revision of the site's access tokens, or 0. Unlike a time, a thief cannot backdate a revision. */
  tokenRevision: COUNT,
  /** The ids of the grants with which the site's access tokens were made. Left out if there are none. */
  tokenMakers: v.exactOptional(v.pipe(v.array(WORD), v.maxLength(NAMES_MAX))),
  nodes: COUNT,
  boxes: v.pipe(v.array(BOX), v.maxLength(BOXES_MAX)),
  /** The boxes that have reached the broker without a quorum. Left out by a side with a quorum. See `Sightings`. */
  cutOff: v.exactOptional(v.pipe(v.array(NODE_ID), v.maxLength(BOXES_MAX))),
  voters: COUNT,
  /** How many more voters can fail before the site loses its quorum. It is -1 without one. */
  tolerates: integer(-1),
  agent: WORD,
  /** The number of failed changes and unhealthy apps, for monitoring tools that handle only numbers. */
  failed: COUNT,
  /** The installed version of each piece of software, by name: for example `0.4`, or `0.3, 0.4` while the boxes have different versions. */
  software: byName(WORD),
  /** The number of the release that each app runs. Left out if the fleet has no apps, and until an agent has read their state. */
  apps: v.exactOptional(byName(COUNT)),
  /** See `AppReport.failing`. Left out if no app has such a release. */
  failing: v.exactOptional(byName(COUNT)),
  /** See `OwnTables`. Left out if there are none. */
  tables: v.exactOptional(v.pipe(v.array(WORD), v.maxLength(NAMES_MAX))),
  /** Those of the reachable boxes, as Debian names them. */
  architectures: v.exactOptional(v.pipe(v.array(WORD), v.maxLength(BOXES_MAX))),
  /**
   * By the name of each reachable box that has been patched: when the last patch rollout that it has passed began, by head office's clock.
   * The box has the security updates that were published until then. Left out if there is no such box.
   */
  patchedAt: v.exactOptional(byName(SECONDS)),
  /** The time of the newest scheduled backup. Left out if there is none. */
  backupAt: v.exactOptional(SECONDS),
  /** See `SenderStatus`. */
  unsentSince: v.exactOptional(SECONDS),
  lost: v.exactOptional(COUNT),
});

export interface FleetReport extends Parsed<typeof REPORT> {
  /** The worst severity among `problems`, as a word. Head office derives it afresh. */
  readonly health: Health;
}

/** The state of the software that the documents ask for, across the site. */
export type SoftwareReport = Pick<FleetReport, "software" | "patchedAt">;

/** Verifies and parses a site's report. Returns null if the report is invalid or is not signed with `key`. */
export function openReport(bytes: Buffer, key: KeyObject): FleetReport | null {
  const unusable = (fault: string): TrivetError => new TrivetError("command-failed", fault);
  return unlessInvalid(() => parseReport(openJson("report", bytes, [key], unusable).content));
}

/** Returns a copy without unknown fields, or null if `found` is not a valid report. */
export function parseReport(found: unknown): FleetReport | null {
  const { success, output } = v.safeParse(REPORT, found, { abortEarly: true });
  return success ? { ...output, health: healthOf(output.problems) } : null;
}

/** Abbreviates the id of a node or a cluster. */
export function shortId(id: string): string {
  return id.slice(0, 8);
}

/** Identifies a document by its content. The default number of hex digits is too small to resist a forger. */
export function hashDocument(content: Uint8Array, digits = 16): string {
  return createHash("sha256").update(content).digest("hex").slice(0, digits);
}
