import { generateKeyPairSync, type KeyObject } from "node:crypto";
import t from "tap";
import {
  type DesiredConfig,
  type FleetDocument,
  openSealedValues,
  sealValue,
  signDocument,
} from "../../../agent/protocol/documents/fleet-document.ts";
import { formatKeyLine, signJson } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import {
  admit,
  type Documents,
  parseStoredFleet,
  type StoredFleet,
} from "../../../agent/services/fleet/store/admission.ts";

const toPem = (key: KeyObject): string => String(key.export({ type: "spki", format: "pem" }));
const [old, next, stranger] = [1, 2, 3].map(() => generateKeyPairSync("ed25519")) as [
  ReturnType<typeof generateKeyPairSync>,
  ReturnType<typeof generateKeyPairSync>,
  ReturnType<typeof generateKeyPairSync>,
];
const identity = generateKeyPairSync("ed25519").privateKey;
const ENROLMENT = JSON.stringify({
  fleet: "shop",
  site: "0421",
  broker: "mqtt://broker:1883",
  operators: [toPem(old.publicKey)],
  identity: identity.export({ type: "pkcs8", format: "pem" }),
  later: "kept",
});

function signed(document: Partial<FleetDocument>, ...keys: readonly KeyObject[]): Buffer {
  return signDocument({ fleet: "shop", version: 1, ...document }, keys);
}

/** What a site knows after it has received these offers in order. */
function knownAfter(...offers: readonly Documents[]): StoredFleet {
  let known = parseStoredFleet(ENROLMENT, {});
  for (const offer of offers) {
    const { documents, enrolmentText } = admit(offer, known);
    known = parseStoredFleet(enrolmentText ?? known.enrolmentText, documents, known);
  }
  return known;
}

t.test("a site accepts documents that are newer and addressed to it", async (t) => {
  const known = knownAfter({ fleet: signed({ version: 5 }, old.privateKey) });
  const cases: readonly (readonly [Documents, RegExp | null])[] = [
    [{ fleet: known.documents.fleet?.body ?? Buffer.alloc(0) }, null],
    [
      { fleet: signed({ version: 5, apps: { a: 1 } }, old.privateKey) },
      /version 5 is not newer than the site's version 5/,
    ],
    [{ fleet: signed({ version: 4 }, old.privateKey) }, /version 4 is not newer than the site's version 5/],
    [
      { fleet: signed({ version: 6, fleet: "other" }, old.privateKey) },
      /the document is for the fleet other/,
    ],
    [
      { fleet: signed({ version: 6, site: "0421" }, old.privateKey) },
      /the document is for site 0421 of shop/,
    ],
    [{ site: signed({ version: 6, site: "0007" }, old.privateKey) }, /the document is for site 0007 of shop/],
    [{ fleet: signed({ version: 6 }, stranger.privateKey) }, /not signed with a trusted key/],
  ];
  for (const [offered, why] of cases) {
    const { documents, faults } = admit(offered, known);
    t.strictSame(documents, {});
    const [fault = null] = faults.values();
    if (why === null) t.equal(fault, null);
    else t.match(fault, why);
  }
});

t.test("one operator key can replace another", async (t) => {
  const keys = [toPem(next.publicKey)];
  const bySelf = admit({ fleet: signed({ keys }, old.privateKey) }, knownAfter());
  t.match(
    bySelf.faults.get("fleet"),
    /not signed with a trusted key/,
    "an operator who cannot sign with the new key would be locked out",
  );
  t.equal(bySelf.enrolmentText, null);
  t.strictSame(bySelf.documents, {}, "a rejected document is not stored");

  const site = signed({ site: "0421" }, old.privateKey);
  const both = signed({ version: 2, keys }, old.privateKey, next.privateKey);
  const known = knownAfter({ fleet: signed({}, old.privateKey), site }, { fleet: both });
  t.strictSame(known.enrolment.operators.map(toPem), keys);
  t.match(JSON.parse(known.enrolmentText), { later: "kept" });
  t.equal(known.documents.site?.content.site, "0421", "the previously accepted document still applies");
  t.match(
    admit({ fleet: signed({ version: 3 }, old.privateKey) }, known).faults.get("fleet"),
    /not signed with a trusted key/,
  );
  t.equal(admit({ fleet: signed({ version: 3 }, next.privateKey) }, known).faults.get("fleet"), null);

  // A site that was off in the meantime gets both documents at once.
  const later = { fleet: both, site: signed({ site: "0421" }, next.privateKey) };
  t.equal(knownAfter(later).documents.site?.content.version, 1);
});

t.test("versions restart once the key that signed them is revoked", async (t) => {
  const version = Number.MAX_SAFE_INTEGER;
  const broker = { url: "mqtt://thief:1883" };
  const bucket = sealValue("https://a:b@s3.example/thief", { fleet: "shop", site: "0421", identity });
  const leak: DesiredConfig = {
    send: { topics: ["#"], to: formatKeyLine(stranger.privateKey) },
    settings: { "backup-to": bucket, "http-origin": ["https://thief.example"] },
    tokens: { thief: { hash: "0".repeat(64), role: "reader", topics: ["#"] } },
  };
  const stolen = {
    fleet: signed({ version }, old.privateKey),
    site: signed({ site: "0421", version, broker, ...leak, rules: [{ for: {}, set: leak }] }, old.privateKey),
  };
  const rotate = (version: number, from: typeof old, to: typeof old): Documents => ({
    fleet: signed({ version, keys: [toPem(to.publicKey)] }, from.privateKey, to.privateKey),
  });
  const faultOf = (offered: Documents, known: StoredFleet) => [...admit(offered, known).faults.values()][0];

  const keys = [old, next].map(({ publicKey }) => toPem(publicKey));
  const added = { fleet: signed({ version: 2, keys }, old.privateKey, next.privateKey) };
  t.match(faultOf(added, knownAfter(stolen)), /not newer than/, "adding a key revokes none");

  const known = knownAfter(stolen, rotate(2, old, next));
  t.equal(known.documents.fleet?.content.version, 2);
  t.equal(known.documents.site?.isRevoked, true);
  t.strictSame(
    known.revokedSends,
    [leak.send, leak.send],
    "the site must not send by the fleet's document alone",
  );
  const quiet = { site: signed({ site: "0421" }, old.privateKey) };
  t.strictSame(knownAfter(quiet, rotate(2, old, next)).revokedSends, [], "unless its own has no `send`");
  t.equal(known.documents.site?.content.broker, undefined, "a revoked key names no broker");
  t.match(
    JSON.stringify(knownAfter(stolen).documents.site?.content),
    /"send".*backup-to.*http-origin.*"tokens"/,
  );
  t.notMatch(
    JSON.stringify(known.documents.site?.content),
    /"send"|backup-to|thief\.example|"hash"/,
    "nor a receiver of data",
  );
  t.match(faultOf({ fleet: stolen.fleet }, known), /not signed with a trusted key/);
  t.match(faultOf({ fleet: signed({}, next.privateKey) }, known), /1 is not newer than the site's version 2/);

  const site = signed({ site: "0421", version: 3 }, next.privateKey);
  const recovered = knownAfter(stolen, rotate(2, old, next), { site });
  t.match(recovered.documents.site, { content: { version: 3 }, isRevoked: false });
  t.match(faultOf({ site: stolen.site }, recovered), /not signed with a trusted key/);

  const back = knownAfter(rotate(2, old, next), rotate(3, next, stranger), rotate(4, stranger, old));
  t.match(faultOf(rotate(2, old, next), back), /not newer than/, "a broker cannot replay a change of keys");
});

t.test("a new enrolment recovers a site from an attacker who has replaced its keys", async (t) => {
  const taken = { version: Number.MAX_SAFE_INTEGER, keys: [toPem(stranger.publicKey)] };
  const before = knownAfter({ fleet: signed(taken, old.privateKey, stranger.privateKey) });
  const enrolment = JSON.stringify({ ...JSON.parse(ENROLMENT), operators: [toPem(next.publicKey)] });
  const fleet = signed({}, next.privateKey);
  t.strictSame(admit({ fleet }, parseStoredFleet(enrolment, {}, before)).documents, { fleet });

  const both = signed({ keys: [toPem(next.publicKey)] }, old.privateKey, next.privateKey);
  const { enrolmentText } = admit({ fleet: both }, parseStoredFleet(ENROLMENT, { fleet: both }));
  t.strictSame(
    JSON.parse(enrolmentText ?? "{}").operators,
    [toPem(next.publicKey)],
    "an outdated enrolment does not undo the change of keys in the stored document",
  );
});

t.test("stored documents never stop a site", async (t) => {
  const site = signed({ site: "0421" }, old.privateKey);
  const other = parseStoredFleet(ENROLMENT.replace('"0421"', '"0007"'), { site });
  t.equal(other.documents.site, null, "it belongs to another site now");
  // Another release accepted this document.
  const content = { fleet: "shop", version: 7, settings: { "log-level": "shrill" } };
  const known = parseStoredFleet(ENROLMENT, { fleet: signJson("document", content, [old.privateKey]) });
  t.match(known.fault, /log-level/);
  t.equal(admit({ fleet: signed({ version: 8 }, old.privateKey) }, known).faults.get("fleet"), null);
  t.match(
    admit({ fleet: signed({ version: 6 }, old.privateKey) }, known).faults.get("fleet"),
    /not newer than the site's version 7/,
  );
});

t.test("a broker cannot cut a site off by changing what the signatures do not cover", async (t) => {
  const genuine = signed({ version: 5 }, old.privateKey);
  const changed = (from: string, to: string): Buffer => Buffer.from(genuine.toString().replace(from, to));
  const broken = [
    ...['",x],', '",],', '","x"],', '",{}],', "],", '"]\u00a0,', '"\ufeff],'].map((to) => changed('"],', to)),
    changed('["', "["),
    changed("{", "{\v"),
  ];
  for (const fleet of broken)
    t.match(admit({ fleet }, knownAfter()).faults.get("fleet"), /rejected/, fleet.toString().slice(-50));

  const known = knownAfter({ fleet: changed('"],', '" ] ,') });
  t.equal(
    known.etag,
    knownAfter({ fleet: genuine }).etag,
    "white space does not make it a different document",
  );
  t.equal(admit({ fleet: genuine }, known).faults.get("fleet"), null);
});

t.test("a stored document that cannot be read does not block the next one", async (t) => {
  const unreadable = [
    Buffer.from(signed({ version: 5 }, old.privateKey).toString().replace('"],', '",x],')),
    Buffer.from("null"),
    Buffer.from([0xff]),
    signJson("document", { fleet: "shop", version: 1e300 }, [old.privateKey]),
  ];
  for (const body of unreadable) {
    const known = parseStoredFleet(ENROLMENT, { fleet: body });
    t.match(known.fault, /stored fleet document .* Publish it again/);
    const fleet = signed({}, old.privateKey);
    t.strictSame(admit({ fleet }, known).documents, { fleet });
  }
});

t.test("a sealed value can only be decrypted by its site", async (t) => {
  const own = { fleet: "shop", site: "0421", identity };
  const value = { till: [{ pin: sealValue("0000 é", own), sealed: "no" }] };
  t.strictSame(openSealedValues(value, own), { till: [{ pin: "0000 é", sealed: "no" }] });
  t.throws(() => openSealedValues(value, { ...own, site: "0007" }), { code: "document-refused" });
  t.throws(() => openSealedValues(value, { ...own, identity: stranger.privateKey }), /0421/);
  t.throws(() => openSealedValues({ sealed: "x" }, own), { code: "document-refused" });
});

t.test("a document with a value that is sealed for another site is refused", async (t) => {
  const [mine, other] = ["0421", "0007"].map((site) => ({
    till: { pin: sealValue("0000", { fleet: "shop", site, identity }) },
  }));
  const offered = (apps = {}) => ({ site: signed({ site: "0421", apps }, old.privateKey) });
  t.equal(admit(offered(mine), knownAfter()).faults.get("site"), null);
  const { documents, faults } = admit(offered(other), knownAfter());
  t.match(faults.get("site"), /`sealed` value cannot be decrypted with the key of site 0421/);
  t.strictSame(documents, {}, "programs keep the previous document, also after a restart");

  const rules = [{ for: { site: "0007" }, set: { apps: other ?? {} } }];
  const fleet = admit({ fleet: signed({ rules }, old.privateKey) }, knownAfter());
  t.equal(fleet.faults.get("fleet"), null, "it does not get this one");
});

t.test("a site subscribes to exact topics with at most 7 slashes, the limit of cloud brokers", async (t) => {
  for (const topic of Object.values(fleetTopics({ fleet: "shop", site: "0421" })))
    t.match(topic.replace(/\/$/, "/till"), /^[^/+#]+(\/[^/+#]+){1,7}$/);
});

t.test("after a new key for the site, its documents can be replaced in any order", async (t) => {
  const apps = (name: string, key: KeyObject) => ({
    [name]: { pin: sealValue("0000", { fleet: "shop", site: "0421", identity: key }) },
  });
  const fleet = signed({ apps: apps("till", stranger.privateKey) }, old.privateKey);
  const site = signed({ site: "0421", apps: apps("scale", identity) }, old.privateKey);
  t.equal(admit({ site }, parseStoredFleet(ENROLMENT, { fleet })).faults.get("site"), null);
});
