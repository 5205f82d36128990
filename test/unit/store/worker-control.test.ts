import { once } from "node:events";
import { Worker } from "node:worker_threads";
import t from "tap";
import type { StoredObject } from "../../../agent/core/store/data/objects.ts";
import {
  responseBytes,
  resultBytes,
  WorkerControl,
} from "../../../agent/core/store/worker/worker-control.ts";

const CONTROL_URL = new URL("../../../agent/core/store/worker/worker-control.ts", import.meta.url);

/** Starts a thread that has sent 10 bytes and waits until at most 9 are in flight. It then reports how many are. */
function startWaiting(control: WorkerControl): Worker {
  const code = `
    import { parentPort, workerData } from "node:worker_threads";
    const { WorkerControl } = await import(${JSON.stringify(CONTROL_URL.href)});
    const control = new WorkerControl(workerData);
    control.send(10);
    parentPort.postMessage("sent");
    control.waitUntilRead(9);
    parentPort.postMessage(control.unreadBytes);
  `;
  const url = new URL(`data:text/javascript,${encodeURIComponent(code)}`);
  return new Worker(url, { workerData: control.buffer, execArgv: [] });
}

t.test("a worker resumes once enough of its responses are consumed", async (t) => {
  const control = new WorkerControl();
  const worker = startWaiting(control);
  t.same(await once(worker, "message"), ["sent"]);
  control.take(4);
  t.same(await once(worker, "message"), [6]);
  await once(worker, "exit");
});

t.test("a waiting worker can be terminated", async (t) => {
  const worker = startWaiting(new WorkerControl());
  await once(worker, "message");
  t.equal(await worker.terminate(), 1);
});

t.test("resultBytes() and responseBytes() measure values and bodies", async (t) => {
  const rows = { kind: "rows", columns: ["a", "b"], types: ["", ""] } as const;
  const values = [
    [1, "é"],
    [null, Uint8Array.of(1, 2, 3)],
  ];
  t.equal(
    resultBytes([
      { ...rows, values },
      { ...rows, values },
    ]),
    42,
  );
  t.equal(resultBytes([{ kind: "error", code: "sql", message: "no" }]), 0);

  const key = { kind: "a", namespace: "b", name: "c", uid: "d", revision: 2, createdRevision: 1 };
  const object: StoredObject = { ...key, body: new Uint8Array(100) };
  t.equal(responseBytes({ kind: "get-object", revision: 2, object }), 100);
  t.equal(responseBytes({ kind: "get-object", revision: 2, object: null }), 0);
  const objects = [object, object];
  t.equal(responseBytes({ kind: "list-objects", revision: 2, objects, isComplete: true }), 200);
  const changes = [{ revision: 2, key: new Uint8Array(1), event: new Uint8Array(100) }];
  t.equal(responseBytes({ kind: "history", revision: 3, compactedRevision: 0, changes }), 100);
});
