/** From journald's priorities, most urgent first. `audit` comes before them, so that no `log-level` hides it. */
const LOG_LEVELS = ["audit", "error", "warn", "info", "debug"] as const;
export type LogLevel = (typeof LOG_LEVELS)[number];

/** Named values that go with a message; no secret may be among them. */
export type LogFields = Readonly<Record<string, unknown>>;

/** Where messages for the operator go. Passed in, never a global. */
export interface Logger {
  log(level: LogLevel, message: string, fields?: LogFields): void;
}

/**
 * One line per message on `write`: journald's priority prefix if `journal` is set (sd-daemon(3)), else the
 * level as a word, after the time if `wallMs` tells it; then the message and `key=value` fields.
 */
export function createLineLogger(options: {
  /** The least urgent that is written; it may change. */
  readonly level: () => LogLevel;
  readonly journal: boolean;
  /** Wall clock, for lines that nobody else notes the time of. */
  readonly wallMs?: () => number;
  /** Of nodes, by id: a line has the name in place of the id, unless two nodes share it. */
  readonly nodeNames?: ReadonlyMap<string, string>;
  readonly write: (line: string) => void;
}): Logger {
  const { journal, wallMs, nodeNames = new Map(), write } = options;
  const toName = (id: string, nodeId: string): string => {
    const name = nodeNames.get(nodeId);
    const isClear =
      name !== undefined && [...nodeNames.values()].filter((other) => other === name).length === 1;
    return isClear ? name : id;
  };
  return {
    log(level, message, fields = {}) {
      if (LOG_LEVELS.indexOf(level) > LOG_LEVELS.indexOf(options.level())) return;
      const time = wallMs === undefined ? "" : `${new Date(wallMs()).toISOString()} `;
      const prefix = journal ? JOURNAL_PRIORITY[level] : `${level.padEnd(5)} `;
      const rest = Object.entries(fields).map(([key, value]) => ` ${key}=${formatValue(value)}`);
      const text = `${message.replace(CONTROLS, " ")}${rest.join("")}`;
      write(`${time}${prefix}${text.replace(NODE_OR_MEMBER, toName)}`);
    },
  };
}

/** Node cannot ask a socket for its peer's user, so the CLI sends the login name, percent-encoded, in this header. */
export const USER_HEADER = "trivet-user";

/** The field `user` of an audit line. It is the client's own claim. */
export function claimedUser(headers: Readonly<Record<string, unknown>>): LogFields {
  const user = headers[USER_HEADER];
  return typeof user === "string" ? { user: user.slice(0, 64) } : {};
}

/** What would begin another line, or tell a terminal what to do: a message may quote what came from outside. */
const CONTROLS = /\p{Cc}+/gu;

/** The id of a member is that of its node, and a part that is new when the node joins anew. */
const NODE_OR_MEMBER = /\b([0-9a-f]{32})(?:\.[0-9a-f]{8})?\b/g;

const JOURNAL_PRIORITY: Readonly<Record<LogLevel, string>> = {
  audit: "<5>",
  error: "<3>",
  warn: "<4>",
  info: "<6>",
  debug: "<7>",
};

function formatValue(value: unknown): string {
  if (value instanceof Error) return JSON.stringify(value.message);
  if (typeof value === "string") return /^[\w.:/@-]+$/.test(value) ? value : JSON.stringify(value);
  return JSON.stringify(value) ?? String(value);
}
