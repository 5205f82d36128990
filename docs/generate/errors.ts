import { readFileSync } from "node:fs";
import {
  type ErrorCode,
  type ErrorTraits,
  errorTraits,
  GRPC_STATUS,
  PUBLIC_ERRORS,
} from "../../agent/platform/errors.ts";
import { projectPath } from "../../test/harness/project.ts";
import { code, codeBlock, joinPage } from "./markdown.ts";
import { markdownTable, type ReferencePage } from "./page.ts";

const SOURCE = "agent/platform/errors.ts";

const INTRODUCTION = [
  `An error from Trivet has a code, such as \`no-leader\`, and a message that says what went wrong and what to do next. Codes are stable, so
match on the code in your programs, and show the message to people. This page lists every code that a client can receive. The command
line prints only the message, so if you start from a message or a symptom, see [Troubleshooting](../troubleshooting.md).`,
  "When an HTTP request fails as a whole, the response has an error status, and its body has the code:",
  codeBlock("bash", ["curl -s 127.0.0.1:4001/objects/lamp/-/door"]),
  codeBlock("text", [
    String.raw`{"code":"no-such-object","error":"There is no lamp \"door\" in this namespace."}`,
  ]),
  "When a single SQL statement fails, the status is still 200, and the code is in that statement's result:",
  codeBlock("bash", [`curl -s 127.0.0.1:4001/db/execute -d '["INSERT INTO nowhere VALUES (1)"]'`]),
  codeBlock("text", ['{"results":[{"error":"no such table: nowhere","code":"sql-error"}]}']),
  "## How to read the tables",
  `The **status** is the HTTP status of a request that fails with the code, or the gRPC status that a client of the etcd API receives. Where a
table gives none, the HTTP status is 500 and the gRPC status is \`FAILED_PRECONDITION\`.`,
  "The **outcome** tells you whether it is safe to send a write again:",
  markdownTable(
    ["outcome", "meaning"],
    [
      [
        "refused",
        "Nothing was changed, because the request itself was rejected. Fix the cause before you send it again.",
      ],
      ["not done", "Nothing was changed, and the same request may succeed later or on another node."],
      [
        "unknown, or none given",
        "A write may have been applied. It is safe to send it again only with the same [session and sequence number](../http.md#exactly-once).",
      ],
    ],
  ),
];

export const ERRORS_PAGE: ReferencePage = {
  path: "docs/reference/errors.md",
  render() {
    const [, table = ""] =
      /const PUBLIC_ERRORS = \{\n(.*?)\n\} satisfies/s.exec(readFileSync(projectPath(SOURCE), "utf8")) ?? [];
    const groups = table.split("\n\n").map(parseGroup);
    const described = groups.flatMap(({ meanings }) => [...meanings.keys()]);
    const missing = Object.keys(PUBLIC_ERRORS).filter((name) => !described.includes(name as ErrorCode));
    if (missing.length > 0) throw new Error(`Add a doc comment to ${missing.join(", ")} in ${SOURCE}.`);
    return joinPage("Error codes", [
      ...INTRODUCTION,
      ...groups.flatMap(({ title, meanings }) => [`## ${title}`, tableOf(meanings)]),
    ]);
  },
};

/** A group in the source begins with its title in a line comment. A code's doc comment stands directly above the code. */
function parseGroup(source: string): {
  readonly title: string;
  readonly meanings: ReadonlyMap<ErrorCode, string>;
} {
  const [, title] = /^ {2}\/\/ (.*)/.exec(source) ?? [];
  if (title === undefined)
    throw new Error(`In ${SOURCE}, a group of codes must begin with its title:\n${source}`);
  const entries = Array.from(
    source.matchAll(/\/\*\*(.*?)\*\/\n {2}"?([a-z-]+)"?: /gs),
    ([, comment = "", name]) => [name as ErrorCode, comment.replace(/\n +\*? ?/g, " ").trim()] as const,
  );
  return { title, meanings: new Map(entries) };
}

function tableOf(meanings: ReadonlyMap<ErrorCode, string>): string {
  const rows = Array.from(meanings, ([name, meaning]) => {
    const traits = errorTraits(name);
    const notes = [
      ...(traits.failsRequest ? ["No other statement of the request is applied."] : []),
      ...(traits.blocksStart ? ["If this error prevents a start, the exit code is 78."] : []),
    ];
    const promisesNothing = traits.outcome === "unknown" && traits.http === 500;
    return [
      code(name),
      statusOf(traits),
      promisesNothing ? "" : traits.outcome.replace("-", " "),
      [meaning, ...notes].join(" "),
    ];
  });
  const used = (_: string, column: number): boolean => rows.some((row) => row[column] !== "");
  return markdownTable(
    ["code", "status", "outcome", "meaning"].filter(used),
    rows.map((row) => row.filter(used)),
  );
}

function statusOf({ http, grpc }: ErrorTraits): string {
  const [name] = Object.entries(GRPC_STATUS).find(([, status]) => status === grpc?.[0]) ?? [];
  const grpcName = name && code(name.replace(/[A-Z]/g, "_$&").toUpperCase());
  return [http !== 500 && http, grpcName].filter(Boolean).join(", ");
}
