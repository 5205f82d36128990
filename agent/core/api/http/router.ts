import type { Role } from "../../security/access-tokens.ts";
import type { ApiRequest } from "./api-request.ts";
import { type ApiResponse, describeError } from "./api-response.ts";

export type Handler = (request: ApiRequest) => ApiResponse | Promise<ApiResponse>;

/** The role that each HTTP method requires. Methods that are not listed are not allowed. */
type MethodRoles = Readonly<Partial<Record<string, Role>>>;

interface Route {
  readonly path: string;
  readonly segments: readonly string[];
  readonly roles: MethodRoles;
  readonly handle: Handler;
}

/** Dispatches requests to handlers. `:word` in a path matches any non-empty segment. */
export class Router {
  /** The paths of all routes, each cut off before its first variable segment. */
  readonly paths = new Set<string>();
  readonly #routes: Route[] = [];

  route(path: string, roles: MethodRoles, handle: Handler): void {
    this.#routes.push({ path, segments: path.slice(1).split("/"), roles, handle });
    this.paths.add(path.replace(/\/:.*/, ""));
  }

  /** Authorizes the request and runs its route's handler. Calls `onAdmitted` between these two steps, before the body is read. */
  dispatch(request: ApiRequest, onAdmitted?: () => void): ApiResponse | Promise<ApiResponse> {
    const { segments, path } = request.target;
    const { method = "" } = request.incoming;
    const route = this.#routes.find((candidate) => matches(candidate.segments, segments));
    // HEAD is allowed wherever GET is (RFC 9110 9.3.2). Node omits the body.
    const needed = route?.roles[method === "HEAD" ? "GET" : method];
    // Require the monitor role even for an unknown path or method, because the 404 and 405 responses list the routes and methods.
    request.admit(needed ?? "monitor");
    onAdmitted?.();
    if (route === undefined)
      return describeError(
        "not-found",
        `Not found: ${path}. Available paths: ${[...this.paths].join(", ")}.`,
      );
    if (needed !== undefined) return route.handle(request);
    const methods = Object.keys(route.roles);
    const message = `Method ${method} is not allowed for ${route.path}. Use ${methods.join(" or ")}.`;
    const refusal = describeError("method-not-allowed", message);
    const allow = [...methods, ...(methods.includes("GET") ? ["HEAD"] : [])].join(", ");
    return { ...refusal, headers: { ...refusal.headers, allow } };
  }
}

/** Rejects a request whose Expect header is not 100-continue (RFC 9110 10.1.1). */
export function refuseExpectation({ incoming }: ApiRequest): ApiResponse {
  const expected = JSON.stringify(incoming.headers.expect);
  return describeError(
    "expectation-failed",
    `Unsupported Expect header ${expected}. Only 100-continue is supported.`,
  );
}

function matches(pattern: readonly string[], segments: readonly string[]): boolean {
  if (pattern.length !== segments.length) return false;
  return pattern.every((part, nth) => (part.startsWith(":") ? segments[nth] !== "" : part === segments[nth]));
}
