import { generateKeyPairSync } from "node:crypto";
import { rootCertificates } from "node:tls";
import t from "tap";
import {
  desiredBroker,
  desiredState,
  type SiteDocuments,
} from "../../../agent/protocol/documents/desired-state.ts";
import {
  DOCUMENT_BYTES_MAX,
  type FleetDocument,
  openDocument,
  type Rule,
  signDocument,
} from "../../../agent/protocol/documents/fleet-document.ts";
import { formatSignature, signWith } from "../../../agent/protocol/keys/signature.ts";

const { privateKey, publicKey } = generateKeyPairSync("ed25519");
const SHOP: FleetDocument = {
  fleet: "shop",
  version: 7,
  settings: { "log-level": "warn", "backup-keep": 3 },
  apps: { till: { currency: "EUR", receipt: { width: 32, logo: "tea" } } },
};
const ROOT = `${rootCertificates[0]}\n`;
const HOME = { fleet: "shop", site: "0421", node: null };

/** Signs any text into `{"signatures": ...}`, as an operator might with other tools. */
function signText(body: string): Buffer {
  const signature = formatSignature(signWith(privateKey, "document", Buffer.from(body)));
  return Buffer.from(`{ "signatures" : [ "${signature}" ] ,${body.slice(1)}`);
}

t.test("openDocument() returns the signed content and its signers", async (t) => {
  const other = generateKeyPairSync("ed25519");
  const bytes = signDocument(SHOP, [other.privateKey, privateKey]);
  const { content, notes, keyId } = openDocument(bytes, [publicKey]);
  t.strictSame(content, SHOP);
  t.strictSame(notes, []);
  t.match(keyId, /^[0-9a-f]{32}$/);
  t.strictSame(openDocument(signText(JSON.stringify(SHOP, null, 2)), [publicKey]).content, SHOP);
  t.throws(() => openDocument(bytes, []), { code: "untrusted" });
  t.throws(() => openDocument(signDocument(SHOP, []), [publicKey]), { code: "untrusted" });
});

t.test("openDocument() rejects a document with any byte changed or missing", async (t) => {
  const bytes = signDocument(SHOP, [privateKey]);
  const taken: number[] = [];
  const isTaken = (changed: Buffer): boolean => {
    try {
      openDocument(changed, [publicKey]);
      return true;
    } catch (error) {
      t.match((error as { code?: string }).code, /^(?:document-refused|untrusted)$/);
      return false;
    }
  };
  for (let at = 0; at < bytes.length; at++) {
    const changed = Buffer.from(bytes);
    changed.writeUInt8(changed.readUInt8(at) ^ 1, at);
    if (isTaken(changed) || isTaken(bytes.subarray(0, at))) taken.push(at);
  }
  t.strictSame(taken, []);
});

t.test("openDocument() reports all problems at once", async (t) => {
  const cases: readonly (readonly [string, RegExp])[] = [
    ["{]", /invalid JSON/],
    [
      `{"fleet":"shop","version":1,"tokens":{"boss":{"hash":"secret","role":"admin"}}}`,
      /`tokens.boss.hash` must be the token's hash.*`tokens.boss.role` must be reader or writer; `tokens.boss.topics` is missing: it must be a list of MQTT/,
    ],
    [`{"fleet":"shop","version":1,"signatures":[]}`, /duplicate `signatures`/],
    [
      `{"fleet":"shop","version":1,"apps":{"till":${"[".repeat(10_000)}${"]".repeat(10_000)}}}`,
      /nesting exceeds/,
    ],
    [`{"fleet":"shop","version":1,"apps":{"till":{"__proto__":{"x":1}}}}`, /__proto__/],
    [
      `{"fleet":"a/b","version":0}`,
      /`fleet` must be 1 to 63 letters.*; `version` must be a whole number of at least 1/,
    ],
    [
      `{"fleet":"shop","version":1,"settings":{"disk-watermark":0}}`,
      /`settings.disk-watermark` can only be set on the box/,
    ],
    [
      `{"fleet":"shop","version":1,"settings":{"log-level":"loud"}}`,
      /`settings.log-level` cannot be "loud": .*one of/,
    ],
    [`{"fleet":"shop","version":1,"labels":{"a":"b"}}`, /`labels` is only allowed in a per-site document/],
    [
      `{"fleet":"shop","version":1,"rules":[{"set":{}}]}`,
      /`rules\[0\].for` is missing: each rule must have exactly two objects, `for` and `set`/,
    ],
    [
      `{"fleet":"shop","version":1,"rules":[{"for":{"share":101},"set":{}}]}`,
      /`rules\[0\].for.share` must be a number from 0 to 100/,
    ],
    [
      `{"fleet":"shop","version":1,"rules":[{"for":{"node":"a"},"set":{"apps":{}}}]}`,
      /apply to the whole site/,
    ],
    [`{"fleet":"shop","version":1,"broker":{"url":["mqtt://b"]}}`, /`broker.url` must be/],
    [
      `{"fleet":"shop","version":1,"broker":{"url":"mqtts://b","authorities":"ca.pem"}}`,
      /must be PEM certificates/,
    ],
    [
      `{"fleet":"shop","version":1,"broker":{"url":"mqtts://b","authorities":""}}`,
      /must be PEM certificates/,
    ],
    [
      JSON.stringify({ ...SHOP, broker: { url: "mqtts://b", authorities: ROOT + ROOT.slice(0, 99) } }),
      /must be PEM certificates/,
    ],
    [
      JSON.stringify({
        ...SHOP,
        broker: { url: "mqtts://b", authorities: ROOT + privateKey.export({ type: "pkcs8", format: "pem" }) },
      }),
      /private key/,
    ],
    [
      JSON.stringify({ ...SHOP, rules: [{ for: { node: "a" }, set: { settings: { "time-zone": "UTC" } } }] }),
      /apply to the whole site/,
    ],
    [JSON.stringify({ ...SHOP, broker: { url: "mqtt://b", authorities: ROOT } }), /requires an mqtts/],
    [
      JSON.stringify({ ...SHOP, keys: [privateKey.export({ type: "pkcs8", format: "pem" })] }),
      /Ed25519 public/,
    ],
    [
      `{"fleet":"shop","version":1,"apps":{"a":"\\"007","sim":[89014103211118510720]}}`,
      /: the number 89014103211118510720 .* put it in quotes/,
    ],
    [`{"fleet":"shop","version":1,"apps":{"limit":1e999}}`, /1e999 .* put it in quotes/],
    [`{"fleet":"shop","version":1,"apps":{"../x":1}}`, /`apps\["..\/x"\]` has an invalid name/],
    [`{"fleet":"shop","site":421,"version":1}`, /`site` must be a string \(numbers need quotes\)/],
    [`{"fleet":"shop","version":"1","labels":{}}`, /`version` must be .*; `labels` is only allowed/],
    [
      `{"fleet":"shop","version":1,"apps":[],"settings":[]}`,
      /`settings` must be an object; `apps` must be an object/,
    ],
    [`{"fleet":"shop","version":1,"software":{"constructor":7}}`, /`software.constructor` must be an object/],
    [
      `{"fleet":"shop","version":1,"rules":[{"for":{"prototype":7},"set":{}}]}`,
      /`rules\[0\].for.prototype` must be a string/,
    ],
    [
      `{"fleet":"shop","version":1,"rules":[{"for":{},"set":{},"unless":{}}]}`,
      /`rules\[0\].unless` is not allowed/,
    ],
    [`{"fleet":"shop","version":1,"rules":[${Array(1_000).fill(1)}]}`, /`rules\[19\]` [^;]*; and 980 more.$/],
    [
      `{"fleet":"shop","version":1,"apps":{"till":"${"x".repeat(DOCUMENT_BYTES_MAX)}"}}`,
      /exceeds the limit of 65536/,
    ],
  ];
  for (const [body, message] of cases)
    t.throws(() => openDocument(signText(body), [publicKey]), { code: "document-refused", message });
  t.throws(() => openDocument(Buffer.from([0x7b, 0xff]), [publicKey]), { message: /invalid UTF-8/ });
});

t.test("unknown names from another release are noted, with a spelling suggestion", async (t) => {
  const body = `{"fleet":"shop","version":1,"hardware":{},"broker":{"url":"mqtt://b","ca":""},"settings":{"log-levle":"info"}}`;
  t.strictSame(openDocument(signText(body), [publicKey]).notes, [
    "unknown field `hardware`",
    "unknown field `broker.ca`",
    'unknown field `settings.log-levle`; did you mean "log-level"?',
  ]);
  const set = {
    constructor: 1,
    software: { menu: { from: "http://a", sha256: "0".repeat(64), bytes: 1, atempt: 2 } },
  };
  const nested = JSON.stringify({ ...SHOP, rules: [{ for: { region: "west" }, set }] });
  t.strictSame(openDocument(signText(nested), [publicKey]).notes, [
    "unknown field `rules[0].set.constructor`",
    'unknown field `rules[0].set.software.menu.atempt`; did you mean "attempt"?',
  ]);
});

t.test("openDocument() keeps every field of the signed content, in its order", async (t) => {
  const body = `{"later":[1],"apps":{"prototype":{"constructor":1},"a":2},"version":1,"fleet":"shop"}`;
  t.equal(JSON.stringify(openDocument(signText(body), [publicKey]).content), body);
});

t.test("desiredState() applies the fleet's rules to its base document, then the site's", async (t) => {
  const rules: readonly Rule[] = [
    {
      for: { region: "north" },
      set: { apps: { till: { currency: "SEK" } }, settings: { "backup-keep": 9 } },
    },
    { for: { region: "south" }, set: { apps: { till: { currency: "TRY" } } } },
    { for: { node: ["till-2", "till-3"] }, set: { settings: { voter: "never" } } },
  ];
  const site: FleetDocument = {
    fleet: "shop",
    site: "0421",
    version: 1,
    labels: { region: "north" },
    settings: { "log-level": null },
    apps: { till: { receipt: { logo: null } } },
  };
  const documents: SiteDocuments = { fleet: { ...SHOP, rules }, site };
  const { settings, programs } = desiredState(documents, HOME);
  t.strictSame(programs, { till: { currency: "SEK", receipt: { width: 32 } } });
  t.strictSame([...settings], [["backup-keep", { value: 9, origin: "fleet rule" }]]);
  const onTill = desiredState(documents, { ...HOME, node: "till-2" }).settings;
  t.strictSame(onTill.get("voter"), { value: "never", origin: "fleet rule" });
  t.strictSame(desiredState({ fleet: null, site: null }, HOME), {
    settings: new Map(),
    tokens: new Map(),
    programs: {},
    send: null,
    software: new Map(),
  });
});

t.test("desiredBroker() keeps the fleet's authorities for a site that names the same broker", async (t) => {
  const fleet = { ...SHOP, broker: { url: "mqtts://b:8883", authorities: ROOT } };
  const brokerFor = (url: string) =>
    desiredBroker({ fleet, site: { ...SHOP, site: "0421", broker: { url } } });
  t.strictSame(brokerFor("mqtts://b"), fleet.broker);
  t.strictSame(brokerFor("mqtts://c"), { url: "mqtts://c:8883" });
});

t.test(
  "desiredState() never merges a sealed value with an object, which would deliver it undecrypted",
  async (t) => {
    const values = [{ sealed: "AAAA" }, { file: "pin.txt" }];
    for (const [first, second] of [values, values.toReversed()]) {
      const [fleet, site] = [first, second].map((pin) => ({ ...SHOP, apps: { pin } }));
      t.strictSame(desiredState({ fleet: fleet ?? null, site: site ?? null }, HOME).programs, {
        pin: second,
      });
    }
  },
);

t.test("a growing percentage only adds sites, and never drops one", async (t) => {
  const sites = Array.from({ length: 1_000 }, (_, nth) => String(nth));
  const chosen = (share: number): readonly string[] =>
    sites.filter((site) => {
      const rules = [{ for: { share }, set: { settings: { voter: "never" } } }];
      return desiredState({ fleet: { ...SHOP, rules }, site: null }, { ...HOME, site }).settings.has("voter");
    });
  const [none, tenth, half, all] = [0, 10, 50, 100].map(chosen) as [string[], string[], string[], string[]];
  t.equal(none.length, 0);
  t.ok(tenth.length > 70 && tenth.length < 130, `${tenth.length} of 1000`);
  t.ok(tenth.every((site) => half.includes(site)));
  t.equal(all.length, 1_000);
});
