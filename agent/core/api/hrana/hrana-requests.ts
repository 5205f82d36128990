import * as v from "valibot";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { RUN_STATEMENTS_MAX } from "../../datastore/connection/sql-connection.ts";
import { STATEMENTS_MAX } from "../../store/data/limits.ts";
import type { SqlParameter } from "../../store/data/types.ts";

/** The requests of Hrana over HTTP, version 2 (docs/HTTP_V2_SPEC.md in libSQL), plus the two ways of version 3 to ask for autocommit. */

const INTEGER = v.pipe(
  v.string(),
  v.regex(/^-?\d{1,19}$/),
  v.transform((digits) => BigInt(digits)),
  v.check((value) => BigInt.asIntN(64, value) === value, "Expected a 64-bit integer"),
);

const VALUE = v.pipe(
  v.variant("type", [
    v.object({ type: v.literal("null") }),
    v.object({ type: v.literal("integer"), value: INTEGER }),
    v.object({ type: v.literal("float"), value: v.pipe(v.number(), v.finite()) }),
    v.object({ type: v.literal("text"), value: v.string() }),
    v.object({ type: v.literal("blob"), base64: v.string() }),
  ]),
  v.transform((given): SqlParameter => {
    if (given.type === "null") return null;
    // Copy the bytes, because a small buffer shares its memory with others, and all of that would be sent to the store's thread.
    if (given.type === "blob") return new Uint8Array(Buffer.from(given.base64, "base64"));
    return given.type === "float" ? [given.value] : given.value;
  }),
);

const ID = v.pipe(v.number(), v.safeInteger());
const SQL = { sql: v.nullish(v.string()), sql_id: v.nullish(ID) };

const STATEMENT = v.object({
  ...SQL,
  args: v.nullish(v.array(VALUE), []),
  named_args: v.nullish(v.array(v.object({ name: v.string(), value: VALUE })), []),
  want_rows: v.nullish(v.boolean(), true),
});

export type Condition =
  | { readonly type: "ok" | "error"; readonly step: number }
  | { readonly type: "not"; readonly cond: Condition }
  | { readonly type: "and" | "or"; readonly conds: readonly Condition[] }
  | { readonly type: "is_autocommit" };

const CONDITION: v.GenericSchema<Condition> = v.variant("type", [
  v.object({ type: v.picklist(["ok", "error"]), step: ID }),
  v.object({ type: v.literal("not"), cond: v.lazy(() => CONDITION) }),
  v.object({ type: v.picklist(["and", "or"]), conds: v.array(v.lazy(() => CONDITION)) }),
  v.object({ type: v.literal("is_autocommit") }),
]);

const STEP = v.object({ condition: v.nullish(CONDITION), stmt: STATEMENT });

const REQUEST = v.variant("type", [
  v.object({ type: v.literal("execute"), stmt: STATEMENT }),
  v.object({
    type: v.literal("batch"),
    batch: v.object({
      steps: v.pipe(
        v.array(STEP),
        v.maxLength(RUN_STATEMENTS_MAX, `A batch exceeds the limit of ${STATEMENTS_MAX} statements`),
      ),
    }),
  }),
  v.object({ type: v.picklist(["sequence", "describe"]), ...SQL }),
  v.object({ type: v.literal("store_sql"), sql_id: ID, sql: v.string() }),
  v.object({ type: v.literal("close_sql"), sql_id: ID }),
  v.object({ type: v.picklist(["close", "get_autocommit"]) }),
]);

const PIPELINE = v.object({
  baton: v.nullish(v.string()),
  requests: v.pipe(v.array(REQUEST), v.maxLength(RUN_STATEMENTS_MAX)),
});

export type HranaStatement = v.InferOutput<typeof STATEMENT>;
export type HranaStep = v.InferOutput<typeof STEP>;
export type HranaRequest = v.InferOutput<typeof REQUEST>;

/** Parses the body of `POST /v2/pipeline`. Throws `malformed-json` or `wrong-shape`. */
export function parsePipeline(text: string): v.InferOutput<typeof PIPELINE> {
  let parsed: v.SafeParseResult<typeof PIPELINE>;
  try {
    parsed = v.safeParse(PIPELINE, JSON.parse(text), { abortEarly: true });
  } catch (cause) {
    throw new TrivetError("malformed-json", "The request body is not valid JSON, or is nested too deeply.", {
      cause,
    });
  }
  if (parsed.success) return parsed.output;
  const [issue] = parsed.issues;
  throw new TrivetError(
    "wrong-shape",
    `Invalid Hrana request at ${v.getDotPath(issue) ?? "its top"}: ${issue.message.slice(0, 200)}.`,
  );
}
