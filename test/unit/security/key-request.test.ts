import { t } from "tap";
import { ClusterKeys } from "../../../agent/core/security/keys/cluster-keys.ts";
import {
  formatJoinToken,
  newTokenKey,
  parseJoinToken,
} from "../../../agent/core/security/keys/join-tokens.ts";
import { fetchKeysWithToken } from "../../../agent/core/security/keys/key-fetcher.ts";
import { encodeGrant, KeyRequest, readKeyRequest } from "../../../agent/core/security/keys/key-request.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { identityOf } from "../../harness/bus/bus-fixture.ts";
import { fc } from "../../harness/fast-check.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

const CLUSTER = "shop";
const requester = identityOf("a");
const member = identityOf("b");
const other = identityOf("c");
const to = { cluster: CLUSTER, nodeId: member.nodeId };
const RETRY_MS = 2_000;
const SECRET = Buffer.alloc(32, 5);
const GRANT = { ring: ringOf(SECRET), version: { clusterId: "1".repeat(32), revision: 9 } };

function changed(bytes: Uint8Array, bit: number): Buffer {
  const copy = Buffer.from(bytes);
  copy.writeUInt8(copy.readUInt8(bit >> 3) ^ (1 << (bit & 7)), bit >> 3);
  return copy;
}

t.test("a grant is only for the request's signer, and only accepted from a trusted member", async (t) => {
  const request = new KeyRequest({ cluster: CLUSTER, identity: requester.identity, token: null });
  const read = readKeyRequest(request.encode(member.nodeId), to);
  if (read === null) throw new Error("it is a plea");
  t.strictSame([nodeIdOfKey(read.publicKey), read.token], [requester.nodeId, null]);
  t.equal(readKeyRequest(request.encode(other.nodeId), to), null, "to another node");
  t.equal(
    readKeyRequest(request.encode(member.nodeId), { ...to, cluster: "store" }),
    null,
    "to another cluster",
  );

  const grant = encodeGrant(read, GRANT, member.identity);
  t.match(request.read(grant, [member.nodeId]), GRANT);
  t.equal(request.read(grant, [other.nodeId]), null, "from an unknown member");
  t.equal(request.read(encodeGrant(read, GRANT, other.identity), [member.nodeId]), null);
  t.notOk(Buffer.from(grant).includes(SECRET));
  const later = new KeyRequest({ cluster: CLUSTER, identity: requester.identity, token: null });
  t.equal(later.read(grant, [member.nodeId]), null, "a response to an earlier request");
  const thief = new KeyRequest({ cluster: CLUSTER, identity: other.identity, token: null });
  t.equal(thief.read(grant, [member.nodeId]), null, "an eavesdropper cannot decrypt it");
});

t.test(
  "a node that has keys retries its join token for a while, since the network may come up late",
  async (t) => {
    const clock = new ManualClock();
    const directory = new MemoryDirectory();
    const { identity } = requester;
    const known = await ClusterKeys.open({ directory, identity, fileKey: SECRET });
    const logged: string[] = [];
    const [port = 0] = await freePorts(1);
    const asked = fetchKeysWithToken({
      token: { cluster: CLUSTER, key: newTokenKey(), members: [member.nodeId], brokers: [] },
      brokers: [{ url: `mqtt://127.0.0.1:${port}`, login: null }],
      tls: new TlsClient({ certificate: null, siteAuthorities: null }),
      identity,
      directory,
      known,
      clock,
      signal: new AbortController().signal,
      isOther: () => true,
      logger: { log: (level, message) => logged.push(`${level}: ${message}`) },
    });
    let isOver = false;
    void asked.then(() => {
      isOver = true;
    });
    let pauses = 0;
    while (!isOver) {
      // Each attempt fails by itself, because nothing listens there.
      await new Promise((resolve) => setImmediate(resolve));
      if (clock.nextTimerMs !== RETRY_MS) continue;
      pauses++;
      clock.advance(RETRY_MS);
    }
    t.equal(await asked, known);
    t.equal(pauses, 8);
    t.match(logged, [/^warn: No node accepted the join token/]);
  },
);

t.test("neither side accepts a modified or forged message, and neither throws", async (t) => {
  const request = new KeyRequest({ cluster: CLUSTER, identity: requester.identity, token: newTokenKey() });
  const asked = request.encode(member.nodeId);
  const read = readKeyRequest(asked, to);
  if (read === null) throw new Error("it is a plea");
  t.ok(read.token);
  const grant = encodeGrant(read, GRANT, member.identity);
  for (let bit = 0; bit < 8 * asked.length; bit++)
    if (readKeyRequest(changed(asked, bit), to) !== null) t.fail(`bit ${bit} of the request`);
  for (let bit = 0; bit < 8 * grant.length; bit++)
    if (request.read(changed(grant, bit), [member.nodeId]) !== null) t.fail(`bit ${bit} of the grant`);
  const isRefused = (bytes: Uint8Array): boolean =>
    readKeyRequest(bytes, to) === null && request.read(bytes, [member.nodeId]) === null;
  const garbage = fc.property(
    fc.constantFrom(asked, grant),
    fc.nat(300),
    fc.uint8Array({ maxLength: 60 }),
    (whole, kept, rest) => {
      const bytes = Buffer.concat([whole.subarray(0, Math.min(kept, whole.length - 1)), rest]);
      return bytes.equals(whole) || isRefused(bytes);
    },
  );
  await t.resolves(fc.assert(garbage, { numRuns: 5_000 }));
});

t.test("a join token is a single string that contains everything needed", async (t) => {
  const key = newTokenKey();
  const brokers = ["mqtt://10.0.0.7:1883", "mqtt://[fd00::7]:1883"];
  const token = { cluster: CLUSTER, key, members: [member.nodeId, other.nodeId], brokers };
  const text = formatJoinToken(token);
  t.match(text, /^trivet-[A-Za-z0-9_-]+$/);
  const { key: parsedKey, ...parsed } = parseJoinToken(`${text}\n`) ?? { key: null };
  t.strictSame(parsed, { cluster: CLUSTER, members: token.members, brokers });
  t.ok(parsedKey && publicKeyOf(parsedKey).equals(publicKeyOf(key)));
  t.equal(parseJoinToken(text.slice(0, -2)), undefined);
  await t.resolves(fc.assert(fc.property(fc.base64String(), (word) => !parseJoinToken(`trivet-${word}`))));
});
