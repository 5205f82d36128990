import {
  createPublicKey,
  generateKeyPairSync,
  hash,
  type KeyObject,
  sign,
  verify,
  X509Certificate,
} from "node:crypto";
import { t } from "tap";
import { Authority } from "../../../agent/core/tls/authority.ts";
import { NodeCertificate } from "../../../agent/core/tls/node-certificate.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const KEY = Buffer.from(Array.from({ length: 32 }, (_, nth) => nth));
const OTHER_KEY = Buffer.alloc(32, 8);
const CLUSTER = "shops";
const DAY_MS = 24 * 3_600_000;
const { privateKey } = generateKeyPairSync("ed25519");
const nodeId = nodeIdOfKey(publicKeyOf(privateKey));

const around = (wallMs: number) => ({ fromMs: wallMs - DAY_MS, untilMs: wallMs + DAY_MS });
const read = (pem: string): X509Certificate => new X509Certificate(pem);

t.test("Authority", async (t) => {
  const authority = new Authority(KEY, CLUSTER);
  const certificate = authority.issue(privateKey, around(Date.now()));

  await t.test("is the same for the same cluster key, on every node and in later versions", (t) => {
    const { publicKey, subject } = read(authority.certificate);
    t.same(publicKey.export({ format: "jwk" }), {
      kty: "EC",
      crv: "P-256",
      x: "BPwh0Uj4uJRZ4bmxah7mdjU6FlAEyO_OswBANOh5jA4",
      y: "sZ3SWgveMpFBynC9owibkB7kKK4haoGQ0CCGp5ZU0mw",
    });
    t.equal(subject, "O=shops\nCN=Trivet authority 7a839314");
    t.equal(new Authority(KEY, CLUSTER).authenticate(read(certificate)), nodeId);
    t.end();
  });

  await t.test("recognizes the nodes whose certificates it has signed, and no others", (t) => {
    t.equal(authority.authenticate(read(certificate)), nodeId);
    t.equal(new Authority(OTHER_KEY, CLUSTER).authenticate(read(certificate)), null, "another cluster key");
    t.equal(new Authority(KEY, "offices").authenticate(read(certificate)), null, "another cluster");
    t.equal(
      authority.authenticate(read(authority.certificate)),
      null,
      "signed for a name that does not match the key",
    );
    const forged = read(certificate).raw;
    forged.writeUInt8(forged.readUInt8(forged.length - 1) ^ 1, forged.length - 1);
    t.equal(authority.authenticate(new X509Certificate(forged)), null, "another signature");
    t.end();
  });

  await t.test("recognizes certificates when either board has no clock", (t) => {
    for (const wallMs of [0, Date.UTC(2049, 11, 31, 12), Date.UTC(2107, 0)]) {
      const strange = read(authority.issue(privateKey, around(wallMs)));
      t.equal(Date.parse(strange.validFrom), wallMs - DAY_MS);
      t.equal(Date.parse(strange.validTo), wallMs + DAY_MS);
      t.equal(authority.authenticate(strange), nodeId);
    }
    t.end();
  });
});

/** A clock whose wall time can be set without affecting its monotonic time. */
class SetClock extends ManualClock {
  #aheadMs = 0;

  override wallMs(): number {
    return this.nowMs() + this.#aheadMs;
  }

  set(wallMs: number): void {
    this.#aheadMs = wallMs - this.nowMs();
  }
}

t.test("NodeCertificate", async (t) => {
  const open = (lifeMs: number) => {
    const clock = new SetClock();
    clock.set(Date.UTC(2026, 0));
    const scope = testScope(clock);
    const certificate = new NodeCertificate({
      privateKey,
      cluster: CLUSTER,
      ring: ringOf(KEY),
      lifeMs,
      scope,
    });
    let renewals = 0;
    certificate.onRenewed(() => {
      renewals += 1;
    });
    const shown = () => read(String(certificate.credentials.cert));
    return { clock, scope, certificate, shown, renewals: () => renewals };
  };

  await t.test("is renewed after two thirds of its lifetime", async (t) => {
    const { clock, scope, shown, renewals } = open(90 * DAY_MS);
    t.equal(Date.parse(shown().validTo), Date.UTC(2026, 0) + 90 * DAY_MS);
    clock.advance(60 * DAY_MS - 1);
    t.equal(renewals(), 0);
    clock.advance(1);
    t.equal(renewals(), 1);
    t.equal(Date.parse(shown().validTo), Date.UTC(2026, 0) + 150 * DAY_MS);
    await scope.close();
    t.equal(clock.timers, 0);
  });

  await t.test("is renewed within a minute after the clock is set forward or back", (t) => {
    const { clock, shown, renewals } = open(90 * DAY_MS);
    for (const [nth, wallMs] of [Date.UTC(2031, 5), Date.UTC(2026, 5)].entries()) {
      clock.set(wallMs);
      clock.advance(60_000);
      t.equal(renewals(), nth + 1);
      t.equal(Date.parse(shown().validTo), wallMs + 60_000 + 90 * DAY_MS);
    }
    t.end();
  });

  await t.test("trusts nodes with the old key and the new one while both are given", (t) => {
    const { certificate, shown } = open(DAY_MS);
    const byOld = shown();
    const keys = [
      { number: 1, secret: KEY },
      { number: 2, secret: OTHER_KEY },
    ];
    certificate.useRing({ keys, inUse: 2 });
    const byNew = shown();
    t.equal(new Authority(OTHER_KEY, CLUSTER).authenticate(byNew), nodeId, "the key in use signs");
    t.same(
      [byOld, byNew].map((shown) => certificate.authenticate(shown)),
      [nodeId, nodeId],
    );
    certificate.useRing({ keys: keys.slice(1), inUse: 2 });
    t.same(
      [byOld, byNew].map((shown) => certificate.authenticate(shown)),
      [null, nodeId],
    );
    certificate.useRing({ keys, inUse: 1 });
    t.equal(certificate.authenticate(byNew), nodeId);
    t.equal(
      new Authority(OTHER_KEY, CLUSTER).authenticate(shown()),
      nodeId,
      "it switches to the new key once others use it",
    );
    t.end();
  });
});

t.test("the devices' keys change with the cluster key, and with nothing else", async (t) => {
  const options = { privateKey, cluster: CLUSTER, lifeMs: DAY_MS, scope: testScope(new ManualClock()) };
  const node = new NodeCertificate({ ...options, ring: ringOf(KEY) });
  const pinOf = (key: KeyObject) =>
    hash("sha256", createPublicKey(key).export({ type: "spki", format: "der" })).slice(0, 16);
  const keys = await node.deviceKeys();
  t.strictSame(
    keys.map(pinOf),
    ["8623a1a8887958fd", "95b09d281cdec15c"],
    "devices have pinned them, so later versions must agree",
  );
  t.match(keys, [{ asymmetricKeyType: "ec" }, { asymmetricKeyDetails: { modulusLength: 2_048 } }]);
  for (const key of keys) t.ok(verify("sha256", KEY, createPublicKey(key), sign("sha256", KEY, key)));
  node.useRing(ringOf(OTHER_KEY));
  t.equal(new Set([...keys, ...(await node.deviceKeys())].map(pinOf)).size, 4);
});
