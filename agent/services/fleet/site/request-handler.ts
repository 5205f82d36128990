import type { Context } from "../../../platform/async/context.ts";
import { publicKeyOf } from "../../../platform/identity-key.ts";
import { dropOldest } from "../../../platform/lru-cache.ts";
import { RateLimiter } from "../../../platform/rate-limiter.ts";
import { messageOf } from "../../../platform/trivet-error.ts";
import {
  decryptMessage,
  encryptMessage,
  type Inspection,
  type InspectionResult,
} from "../private-message.ts";
import type { Enrolment } from "./enrolment.ts";

const RATE = { burst: 10, intervalMs: 6_000 };
const REMEMBERED_MAX = 1_000;
const TOO_MANY = "The site responds to ten requests a minute. Try again later.";

export interface RequestHandlerOptions extends Pick<Context, "clock" | "logger"> {
  readonly nodeName: string;
  /** Runs a read-only command on the box named by `inspection.node`. */
  readonly inspect: (inspection: Inspection) => Promise<InspectionResult>;
}

/** Responds to `trivet fleet ask`. */
export class RequestHandler {
  readonly #options: RequestHandlerOptions;
  readonly #limiter: RateLimiter;
  /**
   * Each request has a unique `replyTo` key, so a repeated key shows a replay. The broker could not read the response to a replay, but
   * responding would waste a metered link's data.
   */
  readonly #seen = new Set<string>();

  constructor(options: RequestHandlerOptions) {
    this.#options = options;
    this.#limiter = new RateLimiter(options.clock, RATE);
  }

  /** Resolves with the response, or with null if the request is forged or replayed. */
  async respond(packet: Buffer, enrolment: Enrolment): Promise<Buffer | null> {
    const { nodeName: node, inspect, logger } = this.#options;
    const { identity, operators } = enrolment;
    const request = decryptMessage({ ...enrolment, kind: "request" }, packet, {
      from: operators.map(publicKeyOf),
      to: identity,
    });
    if (request === null || this.#seen.has(request.replyTo)) return null;
    dropOldest(this.#seen.add(request.replyTo), REMEMBERED_MAX);
    const isAllowed = this.#limiter.allows("");
    logger.log("audit", "Audit: request from the fleet's operator.", {
      what: request.words.join(" "),
      node: request.node,
      isAllowed,
    });
    const failure = (reason: unknown): InspectionResult => ({ node, isOk: false, text: messageOf(reason) });
    const result = isAllowed ? await inspect(request).catch(failure) : failure(TOO_MANY);
    return encryptMessage({ ...enrolment, kind: "response" }, result, {
      from: identity,
      to: Buffer.from(request.replyTo, "hex"),
    });
  }
}
