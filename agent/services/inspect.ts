import { execFile } from "node:child_process";
import { text as readText } from "node:stream/consumers";
import type { Bus } from "../core/bus/bus.ts";
import type { Membership } from "../core/membership/lifecycle/membership.ts";
import { describeHardware, HARDWARE_PARTS } from "../core/placement/measure/hardware.ts";
import type { AgentContext } from "../core/startup/agent-context.ts";
import type { SqlValue } from "../core/store/data/types.ts";
import { Semaphore } from "../platform/async/semaphore.ts";
import { drawTable, printable } from "../platform/text-table.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";
import type { Inspection, InspectionResult } from "./fleet/private-message.ts";
import { formatStatus } from "./format-status.ts";
import type { KubeClient } from "./kubernetes/node/kube-client.ts";
import { formatResult } from "./sql-mode.ts";

const TEXT_BYTES_MAX = 64 * 1024;
const CELL_LENGTH_MAX = 16 * 1024;
const [POD_LOG_LINES, POD_LOG_BYTES] = [500, 1024 * 1024];
const [QUERY_MS, DOCTOR_MS, FORWARD_MS] = [10_000, 40_000, 50_000];
const USAGE =
  "The commands are: status, doctor, hardware, log, pods, log [NAMESPACE/]POD[:CONTAINER] and sql STATEMENT.";
/** Allows one `doctor` or `hardware` run at a time. Each run is a separate process, and a small box has room for only one. */
const PROCESSES = new Semaphore(1);

export interface InspectedNode extends Pick<AgentContext, "settings" | "services" | "logLines" | "scope"> {
  readonly bus: Pick<Bus, "peers" | "request">;
  readonly membership: Pick<Membership, "status" | "sql">;
  /** Null unless this box runs a Kubernetes API server. */
  readonly kubernetes: KubeClient | null;
}

/** Runs a `trivet fleet ask` command on this box, or forwards it to the box that it names. All commands are read-only. Never rejects. */
export async function inspect(here: InspectedNode, inspection: Inspection): Promise<InspectionResult> {
  const { name } = here.settings;
  try {
    if ((inspection.node ?? name) !== name) return await forward(here, inspection);
    return {
      node: name,
      isOk: true,
      text: fit(await run(here, inspection.words), inspection.words[0] === "log"),
    };
  } catch (error) {
    return { node: name, isOk: false, text: fit([messageOf(error)], false) };
  }
}

async function forward(
  { bus, settings, membership }: InspectedNode,
  { node, words }: Inspection,
): Promise<InspectionResult> {
  const { id } = membership.status().cluster;
  const others = [...bus.peers().values()].filter(({ up, presence }) => up && presence?.clusterId === id);
  const target = others.find(({ presence }) => presence?.name === node);
  const names = [settings.name, ...others.map(({ presence }) => presence?.name)].sort().join(", ");
  if (target === undefined)
    throw new TrivetError("unknown-node", `No box named ${node} is reachable. These are: ${names}.`);
  const body = Buffer.from(JSON.stringify({ node: null, words }));
  return JSON.parse(
    Buffer.from(await bus.request(target.nodeId, "inspect", body, { timeoutMs: FORWARD_MS })).toString(),
  );
}

async function run(here: InspectedNode, [command, argument]: readonly string[]): Promise<readonly string[]> {
  const { membership, services, logLines } = here;
  if (argument !== undefined) {
    if (command === "sql") return query(here, argument);
    if (command === "log") return readPodLog(requireKubernetes(here), argument);
  } else {
    if (command === "status") return formatStatus({ ...membership.status(), ...services.status() });
    if (command === "doctor") return PROCESSES.run(runDoctor);
    if (command === "hardware") return PROCESSES.run(() => listHardware(here));
    if (command === "log") return logLines;
    if (command === "pods") return listPods(requireKubernetes(here));
  }
  throw new TrivetError("bad-parameter", USAGE);
}

async function query({ membership }: InspectedNode, sql: string): Promise<readonly string[]> {
  const request = { json: JSON.stringify([sql]), format: null };
  const results = await membership.sql.query(request, { level: "linearizable", timeoutMs: QUERY_MS });
  const result = typeof results === "string" ? undefined : results[0];
  if (result?.kind !== "rows")
    throw new TrivetError(
      "sql-error",
      result?.kind === "error" && result.code !== "read-only" ? result.message : "Only queries are allowed.",
    );
  const values = [...fittingRows(result.columns, result.values)];
  const omitted = result.values.length - values.length;
  return [
    ...formatResult({ ...result, values }, "table"),
    ...(omitted > 0 ? [`[${omitted} rows left out]`] : []),
  ];
}

/** Yields as many rows as fit a response, and at least one. A table pads every row to the widest cell, so all rows could take gigabytes. */
function* fittingRows(
  columns: readonly string[],
  rows: readonly (readonly SqlValue[])[],
): Generator<readonly unknown[]> {
  const show = (value: SqlValue) =>
    value instanceof Uint8Array ? `x'${Buffer.from(value).toString("hex")}'` : value;
  const clip = (value: unknown) =>
    typeof value === "string" && value.length > CELL_LENGTH_MAX
      ? `${value.slice(0, CELL_LENGTH_MAX)}…`
      : value;
  let widths = columns.map(({ length }) => length);
  for (const [nth, row] of rows.entries()) {
    const cells = row.map((value) => clip(show(value)));
    widths = widths.map((width, at) => Math.max(width, `${cells[at]}`.length));
    // Each cell has a separator of two spaces, and the table has up to four lines besides its rows.
    const tableBytes = (nth + 5) * widths.reduce((sum, width) => sum + width + 2, 0);
    if (nth > 0 && tableBytes > TEXT_BYTES_MAX) return;
    yield cells;
  }
}

/** Runs `trivet doctor` in a child process. The child gets this agent's flags and environment, so it finds the same settings. */
function runDoctor(): Promise<readonly string[]> {
  const [, program = "", , ...flags] = process.argv;
  return new Promise((resolve, reject) =>
    execFile(
      process.execPath,
      [program, "doctor", ...flags],
      { timeout: DOCTOR_MS },
      (error, stdout, stderr) => {
        // Ignore the exit code if there is output, because `doctor` exits with 3 when it finds a problem.
        if (stdout !== "") return resolve(stdout.trimEnd().split("\n"));
        // Do not pass on `error`. Its message has the command line, which may contain passwords.
        const reason = error?.killed ? `it timed out after ${DOCTOR_MS / 1_000} s` : stderr.trim();
        reject(new TrivetError("command-failed", `doctor has failed: ${reason}`));
      },
    ),
  );
}

async function listHardware({ scope }: InspectedNode): Promise<readonly string[]> {
  const found = await describeHardware(HARDWARE_PARTS, scope.signal);
  return drawTable(
    ["PART", "FOUND"],
    HARDWARE_PARTS.map((part, nth) => [part, printable(found[nth] || "-")]),
  );
}

function requireKubernetes({ kubernetes }: InspectedNode): KubeClient {
  if (kubernetes !== null) return kubernetes;
  throw new TrivetError("kubernetes-api", "This box runs no Kubernetes API server. Try another with --node.");
}

/** Asks the API server for the table that `kubectl get pods` prints. */
async function listPods(client: KubeClient): Promise<readonly string[]> {
  const headers = { accept: "application/json;as=Table;g=meta.k8s.io;v=v1" };
  const table: {
    readonly columnDefinitions: readonly { readonly name: string }[];
    readonly rows: readonly {
      readonly cells: readonly unknown[];
      readonly object: { readonly metadata: { readonly namespace: string } };
    }[];
  } = JSON.parse(await readText(await client.open({ path: "/api/v1/pods", headers })));
  const columns = ["Name", "Ready", "Status", "Restarts", "Age", "Node"];
  const indexes = columns.map((wanted) => table.columnDefinitions.findIndex(({ name }) => name === wanted));
  return drawTable(
    ["Namespace", ...columns].map((title) => title.toUpperCase()),
    table.rows.map(({ cells, object }) => [
      object.metadata.namespace,
      ...indexes.map((nth) => printable(`${cells[nth]}`)),
    ]),
  );
}

async function readPodLog(client: KubeClient, name: string): Promise<readonly string[]> {
  const [, namespace = "default", pod, container] =
    /^(?:([a-z0-9-]+)\/)?([a-z0-9][a-z0-9.-]*)(?::([a-z0-9-]+))?$/.exec(name) ?? [];
  if (pod === undefined) throw new TrivetError("bad-parameter", USAGE);
  const parameters = new URLSearchParams({
    tailLines: `${POD_LOG_LINES}`,
    limitBytes: `${POD_LOG_BYTES}`,
    ...(container && { container }),
  });
  const log = await client.request("GET", `/api/v1/namespaces/${namespace}/pods/${pod}/log?${parameters}`);
  // Kubernetes applies `limitBytes` from the oldest line on.
  const notice = Buffer.byteLength(log) >= POD_LOG_BYTES ? ["[newer lines left out]"] : [];
  return [...log.trimEnd().split("\n"), ...notice];
}

/** Joins the lines and truncates the text to `TEXT_BYTES_MAX`. Keeps the end if `keepsEnd` is set (for logs), and otherwise the start. */
function fit(lines: readonly string[], keepsEnd: boolean): string {
  const bytes = Buffer.from(lines.join("\n"));
  if (bytes.length <= TEXT_BYTES_MAX) return bytes.toString();
  const notice = `[${bytes.length - TEXT_BYTES_MAX} bytes left out]`;
  return keepsEnd
    ? `${notice}\n${bytes.subarray(-TEXT_BYTES_MAX)}`
    : `${bytes.subarray(0, TEXT_BYTES_MAX)}\n${notice}`;
}
