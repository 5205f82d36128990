import type { AgentProcess } from "../agent-process.ts";

/** A statement's error. `code` is the one that drivers see, and `trivetCode` is the agent's own. */
export class HranaError extends Error {
  readonly code: string;
  readonly trivetCode: string;

  constructor({
    message,
    code,
    trivet_code: trivetCode,
  }: Readonly<Record<"message" | "code" | "trivet_code", string>>) {
    super(message);
    this.code = code;
    this.trivetCode = trivetCode;
  }
}

type Rows = readonly (readonly (string | number | null)[])[];

interface PipelineResponse {
  readonly baton?: string | null;
  readonly results?: readonly {
    readonly error?: ConstructorParameters<typeof HranaError>[0];
    readonly response?: {
      readonly result: { readonly rows: readonly (readonly { readonly value?: string | number }[])[] };
    };
  }[];
}

/** One connection over Hrana. Unlike a driver, it can send each request to another agent. */
export class HranaSession {
  baton: string | null = null;
  readonly #choose: () => Pick<AgentProcess, "post">;

  constructor(choose: () => Pick<AgentProcess, "post">) {
    this.#choose = choose;
  }

  /** Sends each statement in a request of its own. Resolves with the last one's rows, whose integers are strings, or rejects with the first error. */
  async run(...statements: readonly string[]): Promise<Rows> {
    let rows: Rows = [];
    for (const sql of statements) {
      const body = JSON.stringify({ baton: this.baton, requests: [{ type: "execute", stmt: { sql } }] });
      const response = (await this.#choose().post("/v2/pipeline", body)) as object as PipelineResponse;
      const [result] = response.results ?? [];
      if (result === undefined) throw new Error(JSON.stringify(response));
      this.baton = response.baton ?? null;
      if (result.error !== undefined) throw new HranaError(result.error);
      rows = result.response?.result.rows.map((row) => row.map(({ value }) => value ?? null)) ?? [];
    }
    return rows;
  }
}
