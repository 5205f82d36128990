import { TIME_ZONE, TIME_ZONE_KEY, type TimeZone, UTC } from "../../store/data/time-zone.ts";
import { errorFromResponse, requestApi } from "../api-client.ts";
import type { ApiAddress } from "../api-flags.ts";

const TIMEOUT_MS = 15_000;

/** Rejects with the errors of `requestApi`, or with the agent's error. */
export async function fetchTimeZone(apis: readonly ApiAddress[]): Promise<TimeZone> {
  const path = `/objects/${TIME_ZONE_KEY.kind}/-/${TIME_ZONE_KEY.name}`;
  const answer = await requestApi(apis, { path, timeoutMs: TIMEOUT_MS, repetition: "harmless" });
  if (answer.status === 404) return UTC;
  if (answer.status !== 200) throw errorFromResponse(answer);
  return TIME_ZONE.decode(Buffer.from(answer.text));
}
