import type { ObjectsService } from "../../../agent/core/datastore/objects-service.ts";

function none(): never {
  throw new Error("this test has no objects");
}

/** A stub for tests that only use SQL. */
export const noObjects: ObjectsService = {
  get: none,
  list: none,
  write: none,
  watchFrom: none,
  changes: none,
};
