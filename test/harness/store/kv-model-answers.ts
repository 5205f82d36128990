import { ChangePage, createChange, type KvChange, type KvView } from "../../../agent/core/store/data/kv.ts";
import type { StateRequest, StateResponse } from "../../../agent/core/store/data/types.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { bytesOf, type KvState, keyValueOf, type ModelEvent, stepKv, within } from "./kv-model.ts";

/** `Store.readState`, answered by the model of the key space. */
export function askKv(state: KvState, question: StateRequest): StateResponse {
  const { revision, compactedRevision } = state;
  const { kind } = question;
  switch (kind) {
    case "kv-range": {
      const { output } = stepKv(state, { method: "range", request: question.request });
      if (typeof output === "string") throw new TrivetError(output, `the model says ${output}`);
      return { kind, ...output };
    }
    case "kv-hash":
      throw new Error("the model has no hash");
    case "kv-leases": {
      const keys = state.rows
        .filter(({ lease }) => lease !== 0 && lease === question.id)
        .map(({ key }) => bytesOf(key));
      const leases = state.leases.filter(({ id }) => question.id === 0 || id === question.id);
      return { kind, revision, leases: leases.map((lease) => ({ ...lease, keys })) };
    }
    case "history": {
      const page = new ChangePage(question.limits);
      for (const event of within(question.range, state.events))
        if (event.revision >= question.revision && !page.add(kvChangeOf(event))) break;
      return { kind, changes: page.changes, revision: page.cutAfter ?? revision, compactedRevision };
    }
    default:
      throw new Error(`the model of the key space does not answer ${kind}`);
  }
}

export function kvViewOf({ revision, compactedRevision, leases }: KvState): KvView {
  const leaseEndMs = leases.length === 0 ? null : Math.min(...leases.map(({ expiresMs }) => expiresMs));
  return { revision, compactedRevision, hasGarbage: false, bytes: 0, fileBytes: 0, leaseEndMs };
}

export function kvChangeOf({ revision, key, before, after }: ModelEvent): KvChange {
  return createChange(revision, bytesOf(key), after && keyValueOf(after), before && keyValueOf(before));
}
