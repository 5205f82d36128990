import { PROBLEM_IDS, SEVERITIES } from "../../../agent/core/status/problem-kinds.ts";
import type { BoxReport, FleetReport } from "../../../agent/protocol/reports/report-format.ts";
import type { ReportedProblem } from "../../../agent/protocol/reports/reported-problems.ts";
import {
  boolean,
  type Fields,
  integer,
  list,
  map,
  named,
  nullable,
  object,
  oneOf,
  optional,
  text,
  texts,
} from "./schema.ts";

export const STATES = {
  failed: "Part of a document could not be applied, an update has failed, or a program reports a fault.",
  applying:
    "A box has not applied the documents yet, an update is running, or a program has not confirmed its new configuration.",
  waiting: "An update waits for the update window, for another box to finish, or for a missing box.",
  refused: "The site has rejected a document. It has finished applying the documents that it did accept.",
  incomplete:
    "Nothing has failed, but part of a document takes effect only after a restart, an upgrade or a change of broker.",
  applied: "The documents are in effect on every reachable box.",
} satisfies Record<FleetReport["state"], string>;

export const HEALTHS = {
  "no quorum": "Most of the site's voters are unreachable.",
  "no writes": "The site has a quorum, but has no leader, or its leader rejects writes.",
  degraded: "The site accepts writes, but one of its `problems` is a warning.",
  ok: "The site has no problems, or only notices.",
} satisfies Record<FleetReport["health"], string>;

const keysOf = <Key extends string>(table: Record<Key, string>): Key[] => Object.keys(table) as Key[];

const PROBLEM_ID = named(
  "ProblemId",
  oneOf(
    "A kind of problem. It is also the anchor of the problem's entry in [Troubleshooting](../troubleshooting.md).",
    PROBLEM_IDS,
  ),
);

export const PROBLEM_FIELDS: Fields<ReportedProblem> = {
  id: PROBLEM_ID,
  severity: oneOf(
    "A `critical` problem stops writes. A `warning` needs a person if it lasts. A `notice` can wait.",
    SEVERITIES,
  ),
  subject: text(
    "What has the problem: a box's name, or a part of the site such as `cluster`, `fleet`, `apps/NAME` or `software/NAME`.",
  ),
  text: text("What is wrong, as a message for a person."),
  digest: optional(
    text(
      "For a refused document, its hash. For a change that has failed, the `etag` of the documents that asked for it.",
    ),
  ),
};

export const REPORT_FIELDS: Fields<FleetReport> = {
  site: text("The site's id."),
  at: integer("When the report was made, in seconds since 1970, by the site's clock."),
  state: oneOf("How far the site has got with its documents.", keysOf(STATES)),
  etag: text(
    "A hash of the fleet's document and the site's document. Sites with the same documents have the same hash.",
  ),
  seen: object("The versions of the documents that the site has accepted.", {
    fleet: nullable(integer("The version of the fleet's document, or null if the site has none.")),
    site: nullable(integer("The version of the site's own document, or null if the site has none.")),
  }),
  trusts: texts("The ids of the fleet keys whose documents the site accepts."),
  revokedMs: integer(
    "The time of the newest list of revoked grants that all running boxes have, in milliseconds since 1970. It is 0 if they have none.",
  ),
  cluster: text("The first 8 digits of the cluster's id. They change when the site is recovered or rebuilt."),
  clusterKey: text("The id of the site's cluster key. The id does not reveal the key."),
  tokenRevision: integer(
    "The highest revision of the site's access tokens, or 0. It rises when a token is created.",
  ),
  tokenMakers: optional(
    texts("The ids of the grants with which the site's access tokens were made. Absent if there are none."),
  ),
  health: oneOf("The worst severity among `problems`, as a word.", keysOf(HEALTHS)),
  problems: list(
    "The site's problems, worst first, without their remedies. The list has at most 30 entries.",
    object<ReportedProblem>("", PROBLEM_FIELDS),
  ),
  cutOff: optional(
    texts(
      "The ids of boxes that have reached the broker without a quorum. They add this field to the last report, so that the site's other boxes do not remove them.",
    ),
  ),
  nodes: integer("The number of reachable boxes."),
  boxes: list(
    "The site's boxes, including unreachable ones, sorted by name. The list has at most 20 entries.",
    object<BoxReport>("", {
      id: text("The box's node id."),
      name: text("The box's name."),
      isVoter: boolean("True if the box is a voter."),
      agent: nullable(text("The version of the box's agent, or null if the box is unreachable.")),
      nodeVersion: optional(
        text(
          "The version of Node.js on the box. Left out if the box is unreachable. Agents of 0.1.0 do not report it.",
        ),
      ),
    }),
  ),
  voters: integer("The number of voters."),
  tolerates: integer(
    "How many more voters can fail before the site loses its quorum. It is -1 without a quorum.",
  ),
  agent: text("The version of the agent that made the report."),
  software: map(
    "The installed version of each artifact, by the artifact's name. While the boxes differ, a value lists all their versions, as in `0.3, 0.4`.",
    text(),
  ),
  apps: optional(
    map(
      "The number of the release that each app runs, by the app's name. Absent if the fleet has no apps.",
      integer(""),
    ),
  ),
  failing: optional(
    map(
      "By app: the running release while it is unhealthy, or a later one that has failed at the site.",
      integer(),
    ),
  ),
  tables: optional(
    texts(
      "The site's own SQL tables and views, in lower case. Head office does not publish a table with such a name. Absent if there are none.",
    ),
  ),
  architectures: optional(texts("The architectures of the reachable boxes, such as `arm64`.")),
  patchedAt: optional(
    map(
      "The [patch date](../patches.md#see-what-is-patched) of each reachable box that has one, by the box's name, in seconds since 1970. Absent if there is none.",
      integer(""),
    ),
  ),
  failed: integer(
    "The number of failed changes and unhealthy apps, for monitoring tools that handle only numbers.",
  ),
  backupAt: optional(
    integer("The time of the newest scheduled backup, in seconds since 1970. Absent if there is none."),
  ),
  unsentSince: optional(
    integer(
      "The time of the oldest message that head office has not confirmed, in seconds since 1970. Absent until that message is ten minutes old.",
    ),
  ),
  lost: optional(integer("The number of messages that never reached head office. Absent if there are none.")),
};

/** The payload of a site's `status` topic. */
export const SIGNED_REPORT = named(
  "SignedReport",
  object<FleetReport & { readonly signatures: readonly string[] }>("A site's report.", {
    signatures: texts("The site's signature: the id of its key, a space, and the signature in base64."),
    ...REPORT_FIELDS,
  }),
);
