/** Types for the parts of rqlite's Node client that the tests use. The package has none. */
declare module "rqlite-js" {
  import type { Readable } from "node:stream";

  interface Result {
    getLastInsertId(): number | undefined;
    getRowsAffected(): number;
    toObject(): Record<string, unknown>;
  }

  interface Results {
    hasError(): boolean;
    getFirstError(): Error | undefined;
    get(index: number): Result;
    toArray(): Record<string, unknown>[];
    getTime(): number;
  }

  interface RequestOptions {
    readonly level?: string;
    readonly atomic?: boolean;
    readonly timings?: boolean;
  }

  export class DataApiClient {
    constructor(hosts: readonly string[]);
    query(sql: string | readonly unknown[], options?: RequestOptions): Promise<Results>;
    execute(sql: string | readonly unknown[], options?: RequestOptions): Promise<Results>;
  }

  export class StatusApiClient {
    constructor(hosts: readonly string[]);
    statusAllHosts(): Promise<{ readonly host: string; readonly response: { readonly body: object } }[]>;
  }

  export class BackupApiClient {
    constructor(hosts: readonly string[]);
    backup(format?: "sql" | "dump"): Promise<Readable>;
    load(data: Uint8Array | string, format?: "sql" | "dump"): Promise<Readable>;
  }
}
