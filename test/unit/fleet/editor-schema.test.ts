import { readdirSync, readFileSync } from "node:fs";
import { Ajv } from "ajv";
import { loadAll } from "js-yaml";
import t from "tap";
import { SETTINGS, type Setting } from "../../../agent/core/config/settings.ts";
import { editorSchema } from "../../../agent/desk/fleet/directory/editor-schema.ts";
import { isJsonObject } from "../../../agent/platform/encoding/codec.ts";
import { projectPath } from "../../harness/project.ts";

const SCHEMA = JSON.parse(JSON.stringify(editorSchema()));
const validate = new Ajv().compile(SCHEMA);

t.test("editorSchema() accepts the documents that the docs show", async (t) => {
  const pages = readdirSync(projectPath("docs")).filter((name) => name.endsWith(".md"));
  const examples = pages
    .flatMap((name) => [...readFileSync(projectPath("docs", name), "utf8").matchAll(/```yaml\n(.*?)```/gs)])
    .flatMap(([, text = ""]) => loadAll(text.replace('sha256: "…"', `sha256: ${"a".repeat(64)}`)))
    .filter(isJsonObject)
    // An app's `site-values.yaml` has rules too.
    .filter((found) => !("values" in found))
    .filter((found) =>
      ["fleet", "settings", "apps", "software", "send", "rules"].some((name) => name in found),
    );
  t.ok(examples.length >= 8, `${examples.length} examples`);
  for (const example of examples) {
    validate({ fleet: "shop", ...example });
    t.equal(validate.errors, null, JSON.stringify(example));
  }
});

t.test("editorSchema() accepts a null that removes a value, and a sealed setting", async (t) => {
  const set = { settings: { "log-level": null }, software: { menu: null }, tokens: { a: null }, send: null };
  const settings = { "backup-to": { sealed: "AAAA" } };
  t.ok(validate({ fleet: "shop", version: 3, settings, rules: [{ for: { share: 2.5 }, set }] }));
});

t.test("editorSchema() rejects a mistake at its place", async (t) => {
  const token = { hash: "0".repeat(64), role: "reader", topics: ["#"] };
  const cases: readonly (readonly [object, string])[] = [
    [{ setings: {} }, ""],
    [{ rollout: { file: "a", ownRules: [0, 0], plan: { steps: [], current: 0 } } }, ""],
    [{ site: 421 }, "/site"],
    [{ settings: { "log-levle": "info" } }, "/settings"],
    [{ settings: { data: "/tmp" } }, "/settings"],
    [{ settings: { "log-level": "loud" } }, "/settings/log-level"],
    [{ apps: [] }, "/apps"],
    [{ apps: { "../x": 1 } }, "/apps"],
    [{ software: { menu: { from: "https://files.example/menu.tvt" } } }, "/software/menu"],
    [{ tokens: { fridge: { ...token, role: "admin" } } }, "/tokens/fridge/role"],
    [{ tokens: { fridge: { ...token, share: 101 } } }, "/tokens/fridge/share"],
    [{ rules: [{ set: {} }] }, "/rules/0"],
    [{ rules: [{ for: { region: 7 }, set: {} }] }, "/rules/0/for/region"],
    [{ rules: [{ for: {}, set: { fleet: "shop" } }] }, "/rules/0/set"],
  ];
  for (const [fields, path] of cases) {
    validate({ fleet: "shop", ...fields });
    t.equal(validate.errors?.[0]?.instancePath, path, JSON.stringify(fields));
  }
});

t.test(
  "editorSchema() describes every field, and exactly the settings that a fleet can change",
  async (t) => {
    const settings = SCHEMA.properties.settings.properties;
    const remote = Object.values<Setting<unknown>>(SETTINGS).filter(({ remote }) => remote !== undefined);
    t.strictSame(
      Object.keys(settings),
      remote.map(({ name, fileKey = name }) => fileKey),
    );
    for (const [name, field] of [...Object.entries(SCHEMA.properties), ...Object.entries(settings)])
      t.match(field, { description: /^[A-Z].*\.$/ }, name);
  },
);
