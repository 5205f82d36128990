import type { KeyObject } from "node:crypto";
import { isSignedBy, publicKeyOf, signAs } from "../../../platform/crypto/identity-key.ts";

const PREFIX = "operator";
const LIFE_MS = 60_000;
const AHEAD_MS = 5_000;

/** The request that a token is valid for. */
export interface OperatorRequest {
  readonly port: number;
  readonly method: string;
  /** Path and query. */
  readonly path: string;
}

/**
 * Returns `operator.TIME.SIGNATURE`, which proves that the sender can read the identity key in the agent's data directory. The token is
 * valid for a minute, and only for one method and path at this agent and port. A program that takes over the port while the agent is down
 * may receive tokens, but cannot use them later: see `isOperatorToken`.
 */
export function operatorToken(identity: KeyObject, request: OperatorRequest, wallMs: number): string {
  return `${PREFIX}.${wallMs}.${signAs(identity, PREFIX, signedParts(request, wallMs)).toString("hex")}`;
}

/** True if the text has the form of an `operatorToken`. It may still be invalid. */
export function claimsOperator(token: string): boolean {
  return token.startsWith(`${PREFIX}.`);
}

/** Verifies a token. The agent began listening `upMs` ago. An older token is rejected, because it must have gone to another program. */
export function isOperatorToken(
  token: string,
  identity: KeyObject,
  request: OperatorRequest,
  { wallMs, upMs }: { readonly wallMs: number; readonly upMs: number },
): boolean {
  const [prefix, time, proof = ""] = token.split(".");
  const ageMs = wallMs - Number(time);
  // Accept a token that is up to `AHEAD_MS` in the future: the sender shares our clock, but the clock may have been set back since.
  if (prefix !== PREFIX || !(ageMs >= -AHEAD_MS && ageMs <= Math.min(LIFE_MS, upMs))) return false;
  const signature = Buffer.from(proof, "hex");
  return isSignedBy(publicKeyOf(identity), signature, PREFIX, signedParts(request, Number(time)));
}

function signedParts({ port, method, path }: OperatorRequest, wallMs: number): readonly Uint8Array[] {
  return [Buffer.from(JSON.stringify([port, method, path, wallMs]))];
}
