import { generateKeyPairSync } from "node:crypto";
import type { BusOptions } from "../../../agent/core/bus/bus.ts";
import { NodeCertificate, type NodeCertificateOptions } from "../../../agent/core/tls/node-certificate.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { testScope } from "../test-scope.ts";
import { CLUSTER } from "./bus-fixture.ts";

/** Bus options for a node with a new identity and a certificate from the cluster with this key. */
export function nodeWithCertificate(clusterKey: Uint8Array, over: Partial<NodeCertificateOptions> = {}) {
  const { privateKey } = generateKeyPairSync("ed25519");
  const certificate = new NodeCertificate({
    privateKey,
    cluster: CLUSTER,
    ring: ringOf(clusterKey),
    lifeMs: 3_600_000,
    scope: testScope(),
    ...over,
  });
  const tls = new TlsClient({ certificate, siteAuthorities: null });
  const nodeId = nodeIdOfKey(publicKeyOf(privateKey));
  return {
    nodeId,
    identity: privateKey,
    ring: ringOf(clusterKey),
    certificate,
    tls,
  } satisfies Partial<BusOptions>;
}
