import { TrivetError } from "../../../platform/trivet-error.ts";

export function aborted(reason: string, advice = "Try again."): TrivetError {
  return new TrivetError(
    "transaction-aborted",
    `The transaction was rolled back, because ${reason}. ${advice}`,
  );
}

export function leaderChanged(): TrivetError {
  return aborted("the cluster's leader has changed");
}

export function outOfOrder(): TrivetError {
  return aborted("its requests arrived out of order");
}

export function lockTimeout(): TrivetError {
  return new TrivetError(
    "store-busy",
    "Timed out waiting for other transactions to finish. Nothing was changed. Try again, or increase the timeout.",
  );
}
