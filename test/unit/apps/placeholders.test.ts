// biome-ignore-all lint/suspicious/noTemplateCurlyInString: these are the placeholders of manifests.

import { generateKeyPairSync } from "node:crypto";
import { t } from "tap";
import { fieldsOf } from "../../../agent/platform/encoding/codec.ts";
import { render } from "../../../agent/protocol/apps/placeholders.ts";
import type { Release, SiteValues } from "../../../agent/protocol/apps/release.ts";
import { seal, unseal } from "../../../agent/protocol/keys/sealing.ts";
import { withHashes } from "../../../agent/services/apps/site/app-objects.ts";

const { privateKey: key } = generateKeyPairSync("ed25519");
const TILL = { fleet: "shop", app: "till" };
const base64 = (text: string) => Buffer.from(text).toString("base64");

function renderOne(fields: object, siteValues: SiteValues = {}, labels = {}): unknown {
  const objects = [{ apiVersion: "v1", kind: "Thing", metadata: { name: "a" }, ...fields }];
  const options = {
    fleet: "shop",
    site: "0421",
    labels,
    unseal: (text: string) => unseal(text, [key], TILL),
  };
  const {
    apiVersion: _a,
    kind: _k,
    metadata: _m,
    ...rest
  } = fieldsOf(render({ objects, siteValues } as unknown as Release, options)[0]);
  return rest;
}

t.test("a site fills in its id, its labels and its values, and leaves other text alone", async (t) => {
  const siteValues = {
    values: { footer: "Thanks", host: "till.${site}.example", replicas: 2 },
    rules: [
      { for: { region: "west" }, set: { footer: 'a"\nkind: Evil' } },
      { for: { site: "0007" }, set: { replicas: 1 } },
    ],
  };
  const spec = {
    replicas: "${values.replicas}",
    env: [{ value: "${values.replicas}" }],
    text: "${values.host} ${labels.region} ${values.footer} ${HOME} $${site}",
  };
  t.strictSame(renderOne({ spec }, siteValues, { region: "west" }), {
    spec: {
      replicas: 2,
      env: [{ value: "2" }],
      text: 'till.0421.example west a"\nkind: Evil ${HOME} ${site}',
    },
  });
  t.throws(() => renderOne({ spec }), {
    code: "value-missing",
    message: "the site lacks values.replicas, values.host, labels.region, values.footer",
  });
});

t.test("a sealed placeholder survives b64enc, and opens only in its own app", async (t) => {
  const secretWith = (app: string) => {
    const placeholder = `\${sealed:${seal("hunter2", key, { ...TILL, app })}}`;
    const plain = {
      data: { url: base64(`db://till:${placeholder}@db`), raw: "/w==" },
      stringData: { id: "${site}" },
    };
    return { kind: "Secret", sealed: seal(JSON.stringify(plain), key, TILL) };
  };
  t.strictSame(renderOne(secretWith("till")), {
    data: { url: base64("db://till:hunter2@db"), raw: "/w==", id: base64("0421") },
  });
  t.throws(() => renderOne(secretWith("menu")), { code: "value-missing" });
});

t.test("a small release cannot fill the memory", async (t) => {
  const values = { long: "x".repeat(100_000) };
  t.throws(() => renderOne({ text: "${values.long}".repeat(100_000) }, { values }), {
    code: "release-failed",
  });
});

t.test("only a change of what a pod uses changes its template", async (t) => {
  const templateWith = (used: string, unused: string, restart = 0) => {
    const map = (name: string, value: string) => ({
      apiVersion: "v1",
      kind: "Secret",
      metadata: { name },
      data: { value },
    });
    const template = {
      spec: { containers: [{ name: "unused", envFrom: [{ secretRef: { name: "used" } }] }] },
    };
    const deployment = {
      apiVersion: "apps/v1",
      kind: "Deployment",
      metadata: { name: "a" },
      spec: { template },
    };
    return JSON.stringify(
      withHashes([deployment, map("used", used), map("unused", unused)], restart, "salt")[0],
    );
  };
  t.equal(templateWith("a", "a"), templateWith("a", "b"));
  t.not(templateWith("a", "a"), templateWith("b", "a"));
  t.not(templateWith("a", "a"), templateWith("a", "a", 1));
});
