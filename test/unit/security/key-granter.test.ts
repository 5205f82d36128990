import { t } from "tap";
import { inboxTopic } from "../../../agent/core/bus/topics.ts";
import { UNAUTHENTICATED_REQUEST } from "../../../agent/core/bus/unauthenticated-request.ts";
import { ClusterKeys } from "../../../agent/core/security/keys/cluster-keys.ts";
import { grantKeys } from "../../../agent/core/security/keys/key-manager.ts";
import { KeyRequest } from "../../../agent/core/security/keys/key-request.ts";
import { nextKeyRecord } from "../../../agent/core/security/keys/key-rotation.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import {
  CLUSTER,
  identityOf,
  openBusWithKey,
  quietLogger,
  rawClient,
  urlOf,
} from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { scopeFor } from "../../harness/test-scope.ts";

const SECRET = Buffer.alloc(32, 1);
const CLUSTER_ID = "c".repeat(32);

t.test("a cluster node gets the keys, whatever others request in the same second", async (t) => {
  const requester = identityOf("a");
  const member = identityOf("b");
  const stranger = identityOf("c");
  const keys = await ClusterKeys.open({
    directory: new MemoryDirectory(),
    identity: member.identity,
    fileKey: SECRET,
  });
  const first = nextKeyRecord({
    clusterId: CLUSTER_ID,
    record: null,
    ring: ringOf(SECRET),
    isFromOperator: false,
    isOverdue: false,
    nodes: new Map([requester, member].map(({ nodeId, identity }) => [nodeId, publicKeyOf(identity)])),
    reports: [],
    newSecret: () => SECRET,
  });
  if (first === null) throw new Error("there is no key");
  await keys.follow(first.record, { clusterId: CLUSTER_ID, revision: 1 });
  const bus = await openBusWithKey("b", SECRET);
  grantKeys({
    cluster: CLUSTER,
    bus,
    keys,
    clock: new ManualClock(),
    logger: quietLogger,
    tokens: { redeem: async () => false },
    scope: scopeFor(t),
  });
  const { client } = await rawClient(
    urlOf(bus),
    { clientId: `${requester.nodeId}-x` },
    { ring: ringOf(SECRET) },
  );
  t.teardown(async () => {
    client.end(true);
    await bus.close();
  });
  const ask = (question: Uint8Array) =>
    client.publish(
      inboxTopic(CLUSTER, member.nodeId),
      Buffer.concat([Buffer.from([UNAUTHENTICATED_REQUEST]), question]),
    );
  await client.subscribeAsync(inboxTopic(CLUSTER, requester.nodeId));
  const answered = new Promise<Buffer>((resolve) =>
    client.once("message", (_topic, bytes) => resolve(bytes)),
  );
  const request = new KeyRequest({ cluster: CLUSTER, identity: requester.identity, token: null });
  const others = new KeyRequest({ cluster: CLUSTER, identity: stranger.identity, token: null });
  for (let nth = 0; nth < 100; nth++) {
    ask(Buffer.alloc(40, nth));
    ask(others.encode(member.nodeId));
  }
  ask(request.encode(member.nodeId));
  t.ok(request.read((await answered).subarray(1), [member.nodeId]));
});
