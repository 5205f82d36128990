import { CLUSTER_HEADER } from "./api-request.ts";
import type { Answer } from "./error-response.ts";

/**
 * Cross-origin resource sharing (WHATWG Fetch, 3.3) for the origins listed in `http-origin`. A page from such an origin has the same rights
 * as any other client. It must send a token explicitly: credentials that the browser remembers are not accepted across origins.
 */

/** The response to a preflight request, which browsers send without credentials. */
export const PREFLIGHT: Answer = {
  status: 200,
  headers: {
    "access-control-allow-methods": "GET, POST, PUT, DELETE",
    "access-control-allow-headers": `authorization, content-type, if-match, if-none-match, ${CLUSTER_HEADER}`,
    "access-control-max-age": "600",
  },
  body: "",
};

/** Lets the page at `origin` read the response, including headers such as ETag. */
export function shareWith(origin: string, answer: Answer): Answer {
  const shared = { "access-control-allow-origin": origin, "access-control-expose-headers": "*" };
  return { ...answer, headers: { ...answer.headers, ...shared, vary: "origin" } };
}
