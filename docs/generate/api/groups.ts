import {
  CLUSTER_OPERATIONS,
  FLEET_OPERATIONS,
  KEY_OPERATIONS,
  KUBERNETES_OPERATIONS,
  MAINTENANCE_OPERATIONS,
  STATUS_OPERATIONS,
} from "./admin-operations.ts";
import { BACKUP_OPERATIONS } from "./backup-operations.ts";
import { OBJECT_OPERATIONS, SQL_OPERATIONS, STREAM_OPERATIONS } from "./data-operations.ts";
import { ERROR, type Operation } from "./operation.ts";
import { findNamed } from "./schema.ts";

/** The whole HTTP API, in the order of the reference. `test/cluster/api/reference.test.ts` checks it against real agents. */
export const GROUPS: readonly (readonly [
  name: string,
  description: string,
  operations: readonly Operation[],
])[] = [
  [
    "SQL",
    "The routes under `/v2` and `/v3` are compatible with libSQL. The others are compatible with rqlite, whose parameters `qualify_columns`, `raft_index`, `vtypes` and `errors=v2` are rejected. [SQL](../sql.md) and [SQL over HTTP](../http.md) are the guides.",
    SQL_OPERATIONS,
  ],
  [
    "Objects",
    "An object is a small named document. Each change gives it a higher revision, and clients can watch for changes.",
    OBJECT_OPERATIONS,
  ],
  [
    "Stream",
    "The stream is a numbered list of row changes, device messages and audit events.",
    STREAM_OPERATIONS,
  ],
  [
    "Monitoring",
    "These routes describe the node that responds, and its view of the cluster.",
    STATUS_OPERATIONS,
  ],
  [
    "Backups",
    "These routes exist only at a site that has a repository. [Backups](../backups.md) is the guide.",
    BACKUP_OPERATIONS,
  ],
  ["Maintenance", "These routes do what a person would otherwise log in for.", MAINTENANCE_OPERATIONS],
  [
    "Membership",
    "These routes change which nodes form the cluster, and which of them leads.",
    CLUSTER_OPERATIONS,
  ],
  [
    "Keys and tokens",
    "These routes grant access to the cluster. [Security](../security.md) is the guide.",
    KEY_OPERATIONS,
  ],
  ["Fleet", "These routes concern the site's membership in a [fleet](../fleet.md).", FLEET_OPERATIONS],
  [
    "Kubernetes",
    "These routes exist only on a box that runs [Kubernetes](../kubernetes.md). They work even if the API server does not.",
    KUBERNETES_OPERATIONS,
  ],
];

export const OPERATIONS = GROUPS.flatMap(([, , operations]) => operations);

/** The schemas that have a title, by title. */
export const SCHEMAS = findNamed([
  ERROR,
  ...OPERATIONS.flatMap(({ body = {}, response }) => [...Object.values(body), ...Object.values(response)]),
]);
