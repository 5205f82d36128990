import type { Clock } from "../../platform/clock.ts";
import type { Datastore } from "../datastore.ts";
import type { KvService } from "../kv-service.ts";
import type { ObjectsService } from "../objects-service.ts";
import type { SqlService } from "../sql-service.ts";
import { clusterKv } from "./cluster-kv.ts";
import { clusterObjects } from "./cluster-objects.ts";
import { clusterSql } from "./cluster-sql.ts";

export interface Services {
  readonly sql: SqlService;
  readonly objects: ObjectsService;
  readonly kv: KvService;
}

/** Creates the adapters that translate client requests into `write`, `read` and `watch` calls on a `Datastore`. */
export function servicesOf(datastore: Datastore, clock: Clock): Services {
  return {
    sql: clusterSql(datastore, clock),
    objects: clusterObjects(datastore, clock),
    kv: clusterKv(datastore, clock),
  };
}
