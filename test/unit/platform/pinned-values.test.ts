import { createPrivateKey, X509Certificate } from "node:crypto";
import { t } from "tap";
import { ALWAYS, Authority } from "../../../agent/core/tls/authority.ts";
import { unwrapKey } from "../../../agent/platform/crypto/wrapped-key.ts";
import {
  bool,
  bytes,
  float,
  int64,
  list,
  nullable,
  struct,
  text,
  uint,
} from "../../../agent/platform/encoding/codec.ts";

// The build fe4f2127 made these values. Nodes of different builds must agree on them, so a library that changes one cannot be used.

const SECRET = Buffer.alloc(32, 1);
const IDENTITY = createPrivateKey({
  format: "der",
  type: "pkcs8",
  key: Buffer.from(`302e020100300506032b657004220420${"07".repeat(32)}`, "hex"),
});
const CERTIFICATE = `-----BEGIN CERTIFICATE-----
MIIBvTCCAWSgAwIBAgIRAN7npVKi/+KzcB+JI+vxhiQwCgYIKoZIzj0EAwIwMzEN
MAsGA1UECgwEc2hvcDEiMCAGA1UEAwwZVHJpdmV0IGF1dGhvcml0eSBiYjMzOGUx
NjAgFw03MDAxMDEwMDAwMDBaGA85OTk5MTIzMTIzNTk1OVowOjENMAsGA1UECgwE
c2hvcDEpMCcGA1UEAwwgMzI0YmUyZGVhOGJjNDQ0NjFiMDIzM2U1MWZhNDg5MDIw
KjAFBgMrZXADIQDqSmxj4pxSCr71UHsTLsX5lUd2rr6+e5JCHuppFEbSLKN/MH0w
DAYDVR0TAQH/BAIwADAOBgNVHQ8BAf8EBAMCB4AwHQYDVR0lBBYwFAYIKwYBBQUH
AwEGCCsGAQUFBwMCMB0GA1UdDgQWBBQyS+LeqLxERhsCM+UfpIkC7WscxjAfBgNV
HSMEGDAWgBS7M44W1dtpXW7nOgjJUrlD0u7m7DAKBggqhkjOPQQDAgNHADBEAiAY
MCOkjTwl3qs63ei07w0lPShBHHnwYihqgKSX3q9wJgIgAXsecJe0OLECl6HnQW62
Bd0no8fgQtAhp0dMYMZzOS0=
-----END CERTIFICATE-----
`;
const WRAPPED_KEY =
  "bc4ecf9c86a3c8642d168cb26b898e4ab41269af2bb579891ade7628f5ee701e36d8c518d5580f1fd7a7f9380ae2d538761c82b80ba32963f1dc440d201e7db764a3aa3154e4f13a7181f38b044403b8";
const CBOR =
  "868c0017181818ff1901001a00010000fb41f0000000000000203a80000000fb433fffffffffffff1b7fffffffffffffff3b7fffffffffffffff83fb3fe0000000000000fb3fb999999999999afb7e37e43c8800759c846069c3a9e282acf09f98806461efbfbd64efbbbf618240420102f5f6";

t.test("a cluster key yields the same authority, which issues the same certificate", async (t) => {
  const authority = new Authority(SECRET, "shop");
  const pinned = new X509Certificate(CERTIFICATE);
  t.equal(authority.authenticate(pinned), "324be2dea8bc44461b0233e51fa48902");
  // Only the serial number before this part, and the signature after it, are random, also in their length.
  const algorithm = Buffer.from("300a06082a8648ce3d040302", "hex");
  const fixedPart = ({ raw }: X509Certificate) =>
    raw.subarray(raw.indexOf(algorithm), raw.lastIndexOf(algorithm));
  t.strictSame(fixedPart(new X509Certificate(authority.issue(IDENTITY, ALWAYS))), fixedPart(pinned));
});

t.test("an identity unwraps the same cluster key", async (t) => {
  const key = unwrapKey(Buffer.from(WRAPPED_KEY, "hex"), { clusterId: "cluster", number: 1 }, IDENTITY);
  t.strictSame(key, { number: 1, secret: SECRET });
});

t.test("the codec writes and reads the same bytes", async (t) => {
  const codec = struct({
    ints: list(int64),
    floats: list(float),
    texts: list(text),
    bytes: list(bytes),
    flag: bool,
    none: nullable(uint),
  });
  const value = {
    ints: [
      0,
      23,
      24,
      255,
      256,
      65_536,
      2 ** 32,
      -1,
      -(2 ** 31) - 1,
      2 ** 53 - 1,
      2n ** 63n - 1n,
      -(2n ** 63n),
    ],
    floats: [0.5, 0.1, 1e300],
    texts: ["", "é€😀", "a\ud800", "\ufeffa"],
    bytes: [Buffer.alloc(0), Buffer.from([1, 2])],
    flag: true,
    none: null,
  };
  t.equal(codec.encode(value).toString("hex"), CBOR);
  t.strictSame(codec.decode(Buffer.from(CBOR, "hex")), {
    ...value,
    texts: value.texts.map((each) => each.toWellFormed()),
  });
});
