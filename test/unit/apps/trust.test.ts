import { generateKeyPairSync, type KeyObject } from "node:crypto";
import { t } from "tap";
import { accessSecrets, whyDenied } from "../../../agent/protocol/apps/access-secrets.ts";
import {
  digestOf,
  NOT_INSTALLED,
  openAppDocument,
  rankOf,
  signAppDocument,
} from "../../../agent/protocol/apps/app-document.ts";
import type { CatalogEntry } from "../../../agent/protocol/apps/catalog.ts";
import { formatKeyLine } from "../../../agent/protocol/keys/signature.ts";
import { parseState, revisionOf } from "../../../agent/services/apps/site/app-state.ts";

const newKey = () => generateKeyPairSync("ed25519").privateKey;
const artifactKey = newKey();
const teamKey = newKey();
const fleetKey = newKey();
const team = {
  role: "reader",
  hosts: [],
  keys: [{ name: "ci", key: formatKeyLine(teamKey), expiresS: 1_000 }],
} as const;
const trustWith = (more: Partial<CatalogEntry> = {}) => ({
  fleet: "shop",
  app: "till",
  artifactKeys: [artifactKey],
  entry: { namespace: "till", sinceS: 0, team, ...more },
});
const sign = (key: KeyObject, version: number, app = "till") =>
  signAppDocument({ fleet: "shop", app, version, latest: null, all: NOT_INSTALLED, sites: {} }, key);

t.test("only the artifact key and the app's own keys sign its documents", async (t) => {
  for (const key of [artifactKey, teamKey])
    t.equal(openAppDocument(sign(key, 5), trustWith(), 10).version, 5);
  t.throws(() => openAppDocument(sign(fleetKey, 5), trustWith(), 10), /may not ship till/);
  t.throws(() => openAppDocument(sign(teamKey, 5, "menu"), trustWith(), 10), /is for the app menu/);
});

t.test("an expired key ships nothing new, but a new site gets what it has shipped", async (t) => {
  t.throws(() => openAppDocument(sign(teamKey, 999), trustWith(), 1_001), /expired/);
  t.equal(openAppDocument(sign(teamKey, 999), trustWith(), 0).version, 999);
  t.throws(() => openAppDocument(sign(teamKey, 1_001), trustWith(), 0), /expired/);
});

t.test("a revocation keeps one document, and its version blocks no successor", async (t) => {
  const shipped = sign(teamKey, 900);
  const backdated = sign(teamKey, 899);
  const trust = trustWith({ team: { ...team, keys: [] }, sinceS: 50, kept: digestOf(shipped) });
  t.equal(openAppDocument(shipped, trust, 60).version, 50);
  t.throws(() => openAppDocument(backdated, trust, 0), /revoked/);
  t.ok(openAppDocument(sign(artifactKey, 51), trust, 60).version > rankOf(shipped, trust));
  t.throws(
    () => openAppDocument(sign(artifactKey, 40), trust, 60),
    /before a key/,
    "a broker cannot replay an older one",
  );
});

t.test("a revoked key's counters do not keep its successor from restarting the pods", async (t) => {
  const release = { sha256: "", bytes: 1, number: 1, origin: 1 };
  const restartAfter = (present: number, restart: number) => {
    const state = { ...parseState(undefined), good: { release, labels: {}, attempt: 0, restart: present } };
    return revisionOf({ release, restart, attempt: 0 }, {}, state, 60)?.restart;
  };
  t.equal(restartAfter(40, 0), 40, "an honest counter stays");
  t.equal(restartAfter(900, 60), 60);
  t.equal(restartAfter(40, Number.MAX_SAFE_INTEGER), 40);
});

t.test("an app gets no SQL role above its team's, and never admin", async (t) => {
  const denials = (entry: CatalogEntry, ...roles: readonly string[]) => {
    const pods = roles.map((role) => ({
      apiVersion: "v1",
      kind: "Pod",
      metadata: { name: "p" },
      secretName: `trivet-access-${role}`,
    }));
    return accessSecrets(pods, entry).map((secret) => whyDenied(secret, entry) !== null);
  };
  t.strictSame(denials(trustWith().entry, "monitor", "reader", "reader", "writer", "admin", "other"), [
    false,
    false,
    true,
    true,
  ]);
  t.strictSame(denials(trustWith({ team: { ...team, role: null } }).entry, "monitor"), [true]);
  t.strictSame(denials({ namespace: "till", sinceS: 0 }, "writer", "admin"), [false, true]);
});
