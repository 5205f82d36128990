import { parseAuthorization, parseTokenName } from "../../core/security/access-tokens.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { GrpcCall, GrpcMethod } from "../grpc/grpc.ts";

/** The etcd API has no roles. Whoever sends an access token expects its role to apply, and must not get full access instead. */

/** Throws `wrong-token` if the text has the form of an access token. */
export function refuseToken(text: string): void {
  if (parseTokenName(text) === undefined) return;
  throw new TrivetError("wrong-token", "The etcd API has no roles, so it accepts no access tokens.");
}

/** Returns a method that refuses calls with an access token in their metadata. */
export function refusingTokens(method: GrpcMethod): GrpcMethod {
  if ("unary" in method) return { unary: guard(method.unary) };
  return { stream: guard(method.stream) };
}

function guard<Input, Output>(serve: (input: Input, call: GrpcCall) => Promise<Output>): typeof serve {
  return (input, call) => {
    // etcd's clients send a token under either name, and without a scheme.
    const sent = call.metadata["token"] || call.metadata["authorization"];
    if (!sent) return serve(input, call);
    return Promise.try(refuseToken, parseAuthorization(sent) ?? sent).then(() => serve(input, call));
  };
}
