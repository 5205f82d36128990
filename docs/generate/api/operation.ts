import type { Role } from "../../../agent/core/security/access-tokens.ts";
import { boolean, type JsonSchema, named, optional, shape, text } from "./schema.ts";

/** Schemas by media type. */
export type Content = Readonly<Record<string, JsonSchema>>;

/** One method of one route. */
export interface Operation {
  /** The method and the path, such as `DELETE /cluster/tokens/{id}`. */
  readonly route: string;
  readonly role: Role;
  /** OpenAPI's `operationId`, from which generated clients name their methods. */
  readonly id: string;
  /** Markdown. The first sentence also serves as the summary. */
  readonly description: string;
  /** The parameters in the path and in the query, by name. Those in the query are optional, unless `required` names them. */
  readonly parameters?: Readonly<Record<string, JsonSchema>>;
  readonly required?: readonly string[];
  readonly requestHeaders?: Readonly<Record<string, JsonSchema>>;
  readonly body?: Content;
  /** The body of a response with the status 200. */
  readonly response: Content;
  readonly responseHeaders?: Readonly<Record<string, JsonSchema>>;
  /** The other responses that are not an `ERROR`, by status. */
  readonly others?: Readonly<Record<number, { readonly description: string; readonly content?: Content }>>;
  /** A command and its real output. The cluster test runs the command. */
  readonly example?: readonly [command: string, output: string];
}

export const json = (schema: JsonSchema): Content => ({ "application/json": schema });
export const bytes = (description: string): JsonSchema => ({ description });

export const PRETTY = { pretty: boolean("Indents the JSON.") };

export const ERROR = named(
  "Error",
  shape("The reason why a request has failed.", {
    code: text("A stable code for programs. [Error codes](errors.md) lists them."),
    error: text("A message for a person, which may change between releases."),
    message: optional(
      text(
        "The same as `error`. Only the routes of Hrana have it, because libSQL's drivers read this field.",
      ),
    ),
  }),
);
