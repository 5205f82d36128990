import type { HistorySample, Overview } from "../../../agent/core/api/observer.ts";
import type { LinkStatus } from "../../../agent/core/bus/open-broker-client.ts";
import {
  type AgentScore,
  type AgentStatus,
  type MemberStatus,
  RAFT_ROLES,
} from "../../../agent/core/status/agent-status.ts";
import type { JournalEvent } from "../../../agent/core/status/journal.ts";
import type { NodeSummary } from "../../../agent/core/status/node-summaries.ts";
import type { Problem } from "../../../agent/core/status/problems.ts";
import type { DevicesReport } from "../../../agent/services/devices/device-broker.ts";
import type { FailoverReport } from "../../../agent/services/failover/failover.ts";
import type { FleetStatus } from "../../../agent/services/fleet/fleet-service.ts";
import { PROGRAMS } from "../../../agent/services/kubernetes/box-layout.ts";
import type { BoxReport, KubernetesReport } from "../../../agent/services/kubernetes/report.ts";
import type { StreamReport } from "../../../agent/services/stream-report.ts";
import type { UpdateReport } from "../../../agent/services/update/report.ts";
import { PROBLEM_FIELDS, REPORT_FIELDS } from "./report-schema.ts";
import {
  alwaysTrue,
  boolean,
  type Fields,
  integer,
  list,
  map,
  named,
  nullable,
  number,
  object,
  oneOf,
  optional,
  shape,
  text,
  texts,
} from "./schema.ts";

export const NODE_NAME = { id: text("The node's id."), name: text("The node's name.") };

export const REMEDY = text("What to do, for someone at the box.");

const PROBLEM = named(
  "Problem",
  object<Problem>("Something that is wrong, or under way.", { ...PROBLEM_FIELDS, remedy: REMEDY }),
);

const URLS = {
  api: nullable(text("The base URL of the node's API for local clients.")),
  https: nullable(
    text(
      "The base URL of the node's API for the network, or null if that is off. The host may be a wildcard.",
    ),
  ),
  etcd: nullable(text("The URL of the node's etcd API, or null if that has no port.")),
};

const NODE = named(
  "NodeStatus",
  object<AgentStatus["node"]>("The node that responds.", {
    ...NODE_NAME,
    memberId: text("The node's id as a member of the Raft group."),
    uptimeMs: number("The time since the agent started."),
    ...URLS,
    broker: nullable(text("The URL of the node's broker for other agents, or null if that is off.")),
  }),
);

const CLUSTER = named(
  "ClusterStatus",
  object<AgentStatus["cluster"]>("The cluster, as this node sees it.", {
    name: text("The cluster's name."),
    id: nullable(text("The cluster's id, or null until the node belongs to a cluster.")),
    health: text("A one-line summary for a person."),
    voters: integer("The number of voters."),
    votersReachable: integer("The number of reachable voters."),
    failuresTolerated: integer(
      "How many more voters can fail before writes stop. It is -1 without a quorum.",
    ),
    placement: texts("Sentences that explain the choice of voters. Only the leader has them."),
    keys: object("The state of the cluster key.", {
      inUse: integer("The number of the key that this node encrypts with."),
      isProvisional: boolean("True until the node is given a cluster key."),
      isChanging: boolean("True during a key rotation."),
      lacking: texts("The ids of the members that are unreachable, or that use another key."),
    }),
  }),
);

const RAFT = named(
  "RaftStatus",
  object<AgentStatus["raft"]>("This node's part in replication.", {
    role: oneOf(
      "A `waiting` node belongs to no cluster yet. A `spare` belongs to a cluster, but has no replica.",
      RAFT_ROLES,
    ),
    term: integer("The current Raft term."),
    leader: nullable(
      object<NonNullable<AgentStatus["raft"]["leader"]>>("The leader, or null if none is known.", {
        nodeId: NODE_NAME.id,
        name: NODE_NAME.name,
        api: URLS.api,
      }),
    ),
    firstIndex: integer("The index of the oldest entry that the log still has."),
    lastIndex: integer("The index of the log's newest entry."),
    logBytes: integer("The size of the log."),
    commitIndex: integer("The index of the newest committed entry."),
    appliedIndex: integer("The index of the newest entry that the database has applied."),
    isStuck: boolean("True if the database has made no progress for so long that this node is unusable."),
    heartbeatMs: number("The heartbeat interval in use. A slow link or disk raises it above the setting."),
    electionTimeoutMs: number(
      "The election timeout in use. A slow link or disk raises it above the setting.",
    ),
    snapshot: nullable(
      object<NonNullable<AgentStatus["raft"]["snapshot"]>>(
        "The snapshot that this node is downloading, if any.",
        {
          from: text("The id of the node that sends it."),
          index: integer("The snapshot's log index."),
          receivedBytes: integer("The bytes that have arrived."),
          totalBytes: integer("The snapshot's size."),
        },
      ),
    ),
    replicaFault: nullable(
      oneOf("Why this node's replica is out of service, or null if it is in service.", [
        "empty",
        "diverged",
        "damaged",
        "doubtful",
        "forked",
      ]),
    ),
    replicaDamage: nullable(text("A description of known corruption in this node's replica, or null.")),
  }),
);

const MEMBER = named(
  "Member",
  object<MemberStatus>("A node that has a replica.", {
    nodeId: NODE_NAME.id,
    memberId: text("The node's id as a member of the Raft group."),
    name: text("The node's name. It is empty until it is known."),
    role: oneOf("A `learner` has no vote. `outgoing` and `incoming` occur while the voters change.", [
      "voter",
      "outgoing",
      "incoming",
      "learner",
    ]),
    reachable: boolean("True if the member is reachable."),
    awayMs: nullable(number("How long the member has been unreachable, or null if it is reachable.")),
    host: nullable(
      text("The host of the member's broker. It is null for this node, and without a link to that broker."),
    ),
    ...URLS,
    replication: nullable(
      object<NonNullable<MemberStatus["replication"]>>(
        "The leader's view of another member's log. Other nodes report null.",
        {
          matchIndex: integer("The member has stored all entries up to this index."),
          state: oneOf("`replicate` is the normal state.", ["probe", "replicate", "snapshot", "forked"]),
          isActive: boolean("True if the member has responded within the last election timeout."),
          isLate: optional(alwaysTrue("Present if the member has missed one or two heartbeats.")),
          isSilent: optional(
            alwaysTrue("Present if the member has not responded for several election timeouts."),
          ),
          slow: optional(
            oneOf(
              "Present if the member is much slower than the other voters. `network` also covers a lack of CPU time.",
              ["disk", "network"],
            ),
          ),
          isResting: boolean("True if the member gets fewer heartbeats because the cluster is idle."),
          rttMs: nullable(number("The round-trip time, or null until it is measured.")),
        },
      ),
    ),
  }),
);

const LINK = named(
  "Link",
  object<LinkStatus>("A connection from this agent to a broker on which it meets other agents.", {
    url: text("The broker's URL."),
    nodeId: nullable(
      text("The node that runs the broker. It is null for an external broker, and until the node is known."),
    ),
    up: boolean("True if the link works."),
    reason: text("Why the link is down. It is empty if the link works."),
    code: nullable(oneOf("The same as a code, or null if the link works.", ["unresponsive", "disconnected"])),
  }),
);

const STATUS_FIELDS: Fields<AgentStatus> = {
  version: text("The agent's version."),
  problems: list("The problems of the site, worst first. Judge its health by these alone.", PROBLEM),
  node: NODE,
  cluster: CLUSTER,
  raft: RAFT,
  etcd: object("The keys that clients have stored through the etcd API.", {
    bytes: integer("Their size, including their history."),
    fileBytes: integer("The size of the database file, including its free pages."),
    isFull: boolean("True if the size exceeds `etcd-quota`, so that requests that add data are refused."),
  }),
  unready: object("Why this node cannot serve a write, or a read at the default level.", {
    leader: nullable(text("Why the leader is unreachable or rejects writes, or null.")),
    store: nullable(text("Why this node's replica cannot serve reads, or null.")),
  }),
  members: list("The nodes that have a replica.", MEMBER),
  links: list("This agent's connections to brokers.", LINK),
};

export const FLEET = named(
  "FleetStatus",
  object<FleetStatus>("The site's [report](mqtt.md#the-report), without a signature.", {
    ...REPORT_FIELDS,
    isLinked: boolean("True if a box of the site is connected to the fleet's broker."),
  }),
);

const UPDATE = named(
  "UpdateStatus",
  object<UpdateReport>("The site's software updates.", {
    turn: nullable(text("The name of the box whose turn it is to update, or null.")),
    software: REPORT_FIELDS.software,
    patchedAt: REPORT_FIELDS.patchedAt,
    hasInstaller: optional(boolean("True if the installer has responded to this agent's last request.")),
  }),
);

const STREAM = named(
  "StreamStatus",
  object<StreamReport>("The state of the stream. The figures may be 10 seconds old.", {
    first: integer("The id of the oldest message."),
    last: integer("The id of the newest message."),
    bytes: integer("The size of all messages."),
    unsentBytes: integer(
      "The size of the row changes and the site's other own messages that head office has not confirmed.",
    ),
    outboxBytes: integer("The size of the devices' messages that wait for head office."),
    limitBytes: integer("The setting `stream-limit`."),
    captured: texts("The topics of the captured tables."),
    missing: texts("The tables that should be captured, but do not exist or have no primary key."),
    behind: nullable(
      object<NonNullable<StreamReport["behind"]>>(
        "A reader whose unread messages exceed half of `limitBytes`, if there is one.",
        {
          reader: text("The reader's name."),
          lost: integer("The number of messages that were deleted before it read them."),
        },
      ),
    ),
  }),
);

const DEVICES = named(
  "DevicesStatus",
  object<DevicesReport>("The MQTT listener for devices.", {
    url: text("The listener's URL."),
    clients: integer("The number of clients that are connected to this box."),
  }),
);

const FAILOVER = named(
  "FailoverStatus",
  object<FailoverReport>("The site address, and failover between boxes.", {
    holder: nullable(text("The name of the box that holds the site address, or null.")),
    notes: texts("Messages that say which box has the site address, and which boxes serve only as voters."),
  }),
);

const KUBERNETES = named(
  "KubernetesStatus",
  object<KubernetesReport>("Kubernetes, as this agent sees it.", {
    health: text("A one-line summary for a person."),
    isWell: boolean(
      "True if all nodes are ready, the controllers run, and no problem of Kubernetes needs attention.",
    ),
    boxes: list(
      "The boxes that run Kubernetes.",
      object<BoxReport>("", {
        nodeId: NODE_NAME.id,
        name: text("The name of the box's Kubernetes Node."),
        address: text("The box's IP address."),
        isUp: boolean("True if the box's agent is reachable."),
        isReady: boolean("True if the box's Node is ready and its programs run."),
        version: text("The kubelet's version. It is empty until the kubelet has reported it."),
        running: list("The programs that pass their health check.", oneOf("", PROGRAMS)),
        addons: texts("The add-ons that work on this box."),
        hasControllers: boolean("True if the controller manager and the scheduler run on this box."),
        pods: integer("The number of pods that have not ended."),
        out: nullable(text("Why the box is out of service, or null if it is in service.")),
        volumes: texts("The PersistentVolumeClaims that are stored on this box, as `namespace/name`."),
      }),
    ),
    addons: texts("The enabled add-ons."),
  }),
);

const SERVICE_FIELDS = {
  update: nullable(UPDATE),
  fleet: nullable(FLEET),
  stream: nullable(STREAM),
  devices: optional(DEVICES),
  failover: optional(FAILOVER),
  kubernetes: optional(KUBERNETES),
};

export const STATUS = named(
  "Status",
  shape(
    "The state of a node and its cluster. The section of a service that is not in use is null or absent.",
    {
      ...STATUS_FIELDS,
      ...SERVICE_FIELDS,
      build: map("The agent's `version`, for rqlite's clients.", text()),
      http: map("The API's `bind_addr`, for rqlite's clients.", text()),
      store: map("The nodes and their leader in rqlite's format, for rqlite's clients.", {}),
    },
  ),
);

type Dimension = AgentScore["dimensions"][number];

export const SCORE = named(
  "Score",
  object<AgentScore>("How suitable a box is for holding the data, and why.", {
    node: object("The node that responds.", NODE_NAME),
    score: nullable(number("The score from 0 to 100, or null until the disk has been measured.")),
    machine: nullable(text("A description of the hardware.")),
    mayVote: boolean("False if there is an obstacle, whatever the score."),
    obstacles: list(
      "The reasons why the box must not vote.",
      object<AgentScore["obstacles"][number]>("", {
        code: oneOf("The reason as a code.", [
          "voter-never",
          "memory-low",
          "on-battery",
          "disk-nearly-full",
          "disk-fault",
          "updating",
        ]),
        text: text("The reason and its remedy, for a person."),
      }),
    ),
    labels: map("The setting `labels`.", text()),
    dimensions: list(
      "The parts of the score.",
      object<Dimension>("", {
        name: oneOf("What this part rates.", ["disk", "uptime", "cpu", "network"]),
        weight: number("The part's share of the score. The weights add up to 1."),
        mark: nullable(number("The rating, where 1 is the best, or null if it is unknown.")),
        figures: list(
          "The measurements behind the rating.",
          object<Dimension["figures"][number]>("", {
            name: text("The measurement's name."),
            value: nullable(number("The measured value, or null if it is unknown.")),
            shown: text("The value with its unit."),
            worst: text("The worst end of the scale."),
            best: text("The best end of the scale."),
            mark: nullable(number("The rating from 0.05 to 1, or null if it is unknown.")),
            gain: number("The points that the score would gain at the best end of the scale."),
            advice: nullable(text("How to improve the value.")),
          }),
        ),
      }),
    ),
  }),
);

const OVERVIEW_FIELDS: Fields<Overview> = {
  status: object("The agent's own fields of [Status](http.md#status).", STATUS_FIELDS),
  localApis: texts("The API URLs of the members that run on this machine."),
  score: SCORE,
  nodes: list(
    "All nodes, including spares. This node is the first.",
    object<NodeSummary>("", {
      ...NODE_NAME,
      role: text("`voter`, `standby` or `spare`."),
      isUp: boolean("True if the node is reachable."),
      awayMs: nullable(
        number("How long the node has been unreachable. It is null for a reachable node and for a spare."),
      ),
      host: nullable(text("The node's host name or address.")),
      isLeader: boolean("True for the leader."),
      version: nullable(text("The version of the node's agent.")),
      machine: nullable(text("A description of the hardware.")),
      score: nullable(number("The node's score.")),
      domain: nullable(text("The node's failure domain, such as a rack.")),
      freeBytes: nullable(number("The approximate free space on the node's data disk.")),
      behind: nullable(integer("How many of the leader's log entries the node lacks.")),
    }),
  ),
  events: list(
    "Recent events in the cluster, oldest first.",
    object<JournalEvent>("", {
      atMs: number("The time of the event, in milliseconds since 1970."),
      kind: oneOf("What has changed: the leader, a node's reachability, or a node's role.", [
        "leader",
        "node",
        "members",
      ]),
      text: text("A description for a person."),
    }),
  ),
  history: list(
    "One sample every 5 seconds, for the last 10 minutes.",
    object<HistorySample>("", {
      atMs: number("The time of the sample, in milliseconds since 1970."),
      writesPerSecond: nullable(number("The rate of committed log entries in the whole cluster.")),
      writeMs: nullable(number("The mean latency of the writes through this node.")),
    }),
  ),
};

export const OVERVIEW = named(
  "Overview",
  shape("Everything that the dashboard shows.", { ...OVERVIEW_FIELDS, ...SERVICE_FIELDS }),
);

export const RQLITE_NODE = named(
  "RqliteNode",
  shape("A node in the format that rqlite's clients use for discovery.", {
    id: NODE_NAME.id,
    api_addr: optional(
      text("The base URL of the node's API. It is absent if this client could not reach it."),
    ),
    addr: text("The node's id again. In rqlite, this is the Raft address, which Trivet's nodes do not have."),
    voter: boolean("True if the node is a voter."),
    reachable: boolean("True if the node is reachable."),
    leader: boolean("True for the leader."),
    time: number(
      "The round-trip time to the node in seconds. Only the leader measures it, so other nodes report 0.",
    ),
    error: optional(text("Present if the node is unreachable.")),
  }),
);
