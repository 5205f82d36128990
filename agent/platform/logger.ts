/** A subset of journald's priorities, most urgent first. `audit` is first, so that no `log-level` hides it. */
const LOG_LEVELS = ["audit", "error", "warn", "info", "debug"] as const;
export type LogLevel = (typeof LOG_LEVELS)[number];

/** Structured fields of a log message. They must never contain secrets. */
export type LogFields = Readonly<Record<string, unknown>>;

/** The audit message for a wrong token, password or grant. Anyone can cause it, so `AuditTrail` counts it instead of repeating it. */
export const REJECTED_LOGIN = "Audit: login rejected.";
/** Likewise, for a request that the caller's role does not allow. */
export const REFUSED_REQUEST = "Audit: request refused.";

/** Receives messages for the operator. A logger is always passed in and is never global. */
export interface Logger {
  log(level: LogLevel, message: string, fields?: LogFields): void;
}

/** A message with its fields. `atMs` is a Unix time. */
export interface LoggedLine {
  readonly atMs: number;
  readonly level: LogLevel;
  readonly text: string;
}

/**
 * Creates a logger that writes one line per message: the time (optional), the level, the message and `key=value` fields. With `journal`,
 * the level is written as a journald priority prefix (sd-daemon(3)).
 */
export function createLineLogger(options: {
  /** Returns the least urgent level to write. It is called for each message, so the level can change at runtime. */
  readonly level: () => LogLevel;
  readonly journal: boolean;
  /** If given, each line gets a timestamp. Omit it if the destination adds its own. */
  readonly wallMs?: () => number;
  /** Maps node ids to names. Each id in a log line is replaced by the node's name, provided that the name is unique. */
  readonly nodeNames?: ReadonlyMap<string, string>;
  /** `text` is the line without its time and level. */
  readonly write: (line: string, level: LogLevel, text: string) => void;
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
      const prefix = journal ? `<${JOURNAL_PRIORITY[level]}>` : `${level.padEnd(5)} `;
      const rest = Object.entries(fields).map(([key, value]) => ` ${key}=${formatValue(value)}`);
      const text = `${message}${rest.join("")}`.replace(CONTROLS, " ").replace(NODE_OR_MEMBER, toName);
      write(`${time}${prefix}${text}`, level, text);
    },
  };
}

/** The HTTP header in which the CLI sends its user's login name, percent-encoded. Node.js cannot get that name from the socket. */
export const USER_HEADER = "trivet-user";

/** Returns the `user` field for an audit line. The name comes from the client, and is not verified. */
export function claimedUser(headers: Readonly<Record<string, unknown>>): LogFields {
  const user = headers[USER_HEADER];
  return typeof user === "string" ? { user: user.slice(0, 64) } : {};
}

/** Control characters are replaced, because a message may quote untrusted input that could forge a log line or control a terminal. */
const CONTROLS = /\p{Cc}+/gu;

/** Matches a node id or a member id. A member id is the node id plus a suffix that changes each time the node rejoins. */
const NODE_OR_MEMBER = /\b([0-9a-f]{32})(?:\.[0-9a-f]{8})?\b/g;

const JOURNAL_PRIORITY: Readonly<Record<LogLevel, number>> = {
  audit: 5,
  error: 3,
  warn: 4,
  info: 6,
  debug: 7,
};

/** Returns the level of a journal entry. systemd's own notices have the priority of audit lines, so those count as `info`. */
export function levelOfPriority(priority: number): LogLevel {
  return (["error", "warn", "info"] as const).find((level) => priority <= JOURNAL_PRIORITY[level]) ?? "debug";
}

function formatValue(value: unknown): string {
  if (value instanceof Error) return JSON.stringify(value.message);
  if (typeof value === "string") return /^[\w.:/@-]+$/.test(value) ? value : JSON.stringify(value);
  return JSON.stringify(value) ?? String(value);
}
