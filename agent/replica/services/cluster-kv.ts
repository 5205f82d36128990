import type { Clock } from "../../platform/clock.ts";
import { parseErrorCode } from "../../platform/errors.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Datastore } from "../datastore.ts";
import { Deadline } from "../deadline.ts";
import type { KvService } from "../kv-service.ts";
import { checkProposal } from "../proposal.ts";

export function clusterKv(datastore: Datastore, clock: Clock): KvService {
  const within = (ms: number): Deadline => new Deadline(clock, ms);
  return {
    async write(method, request, { timeoutMs }) {
      const proposal = checkProposal({ kind: "kv", session: null, method, request });
      const [written] = await datastore.write(proposal, within(timeoutMs));
      if (written?.kind === "error") throw new TrivetError(parseErrorCode(written.code), written.message);
      invariant(written?.kind === "kv", "a request to the key space was answered as something else");
      return written;
    },
    read: (request, { level, timeoutMs }) => datastore.read(request, { level, deadline: within(timeoutMs) }),
    async present({ level, timeoutMs }) {
      const options = { level, deadline: within(timeoutMs) };
      return (await datastore.read({ kind: "revision", space: "kv" }, options)).revision;
    },
    changes: ({ range, revision, waitMs, signal }) =>
      datastore.watch({ space: "kv", range }, revision, { deadline: within(waitMs), signal }),
  };
}
