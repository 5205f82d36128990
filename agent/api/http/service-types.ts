import type { ObjectChange, ObjectFilter, ObjectsService } from "../../replica/objects-service.ts";
import type { SqlService } from "../../replica/sql-service.ts";

/** The argument and result types of the SQL service, named as in the store. */
export type SqlStatement = Parameters<SqlService["execute"]>[0][number];
export type SqlParameters = SqlStatement["parameters"];
export type SqlParameter = Extract<SqlParameters, readonly unknown[]>[number];
export type CommandResult = Awaited<ReturnType<SqlService["execute"]>>;
export type StatementResult = CommandResult[number];
export type SqlValue = Extract<StatementResult, { readonly kind: "rows" }>["values"][number][number];
export type SessionGuard = NonNullable<Parameters<SqlService["execute"]>[1]["session"]>;

/** The argument and result types of the objects service, named as in the store. */
export type ObjectKey = Parameters<ObjectsService["get"]>[0];
export type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];
export type ObjectPrecondition = Exclude<ObjectWrite, { readonly kind: "compact" }>["revision"];
export type ObjectList = Awaited<ReturnType<ObjectsService["list"]>>;
export type StoredObject = ObjectList["objects"][number];
export type ObjectHead = Omit<StoredObject, "body">;
export type { ObjectChange, ObjectFilter };
