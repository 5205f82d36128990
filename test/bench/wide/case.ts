import type { Contender } from "../contender.ts";
import type { TrivetContender, TrivetMember } from "../trivet-contender.ts";

/** The rows of the table `sale`, which Trivet, the floor and `sqlite3` all have. */
export const ROWS = 50_000;
export const ALL_ROWS = "SELECT * FROM sale";
export const ONE_ROW = "SELECT * FROM sale WHERE id = 7";
export const INSERT = "INSERT INTO row (content) VALUES ('tea')";

/** Does the work once, or rejects. */
export type Run = () => Promise<unknown>;
export type Job =
  | Run
  /** `prepare` runs before each `run`, and is not timed. */
  | { readonly prepare: Run; readonly run: Run }
  /** A job that times itself. */
  | { readonly measureMs: () => Promise<number> };

/** One row of the table. */
export interface Case {
  readonly title: string;
  readonly ours: Job;
  /** The name of the peer or the floor that does `theirs`. */
  readonly peer: string;
  readonly theirs: Job;
}

/** What the cases run against. */
export interface Stage {
  /** Closes what a case has opened, at the end of the run. */
  readonly stack: AsyncDisposableStack;
  readonly directory: string;
  readonly bundle: string;
  readonly trivet: TrivetContender;
  readonly leader: TrivetMember;
  readonly etcd: Contender;
  /** The URL of the leader's MQTT listener for devices. */
  readonly deviceUrl: string;
  /** The URL of `floor-server.ts`. */
  readonly floorUrl: string;
  /** The database file for `sqlite3`. */
  readonly peerFile: string;
}

/** Returns a case in which Trivet and its peer get the same calls, each through its own client. */
export function alike<Client>(
  peer: string,
  [ours, theirs]: readonly [Client, Client],
): (title: string, jobOf: (client: Client) => Job) => Case {
  return (title, jobOf) => ({ title, ours: jobOf(ours), peer, theirs: jobOf(theirs) });
}

export function times<T>(count: number, make: (nth: number) => T): T[] {
  return Array.from({ length: count }, (_, nth) => make(nth));
}
