// biome-ignore-all lint/suspicious/noTemplateCurlyInString: these are the placeholders of manifests.
import { t } from "tap";
import { parseSiteValues } from "../../../agent/desk/apps/site-values.ts";
import { render } from "../../../agent/protocol/apps/placeholders.ts";
import type { Release } from "../../../agent/protocol/apps/release.ts";

/** Returns what the site 0421 makes of the value `a`: as a whole field, and within a text. */
function atSite(yaml: string): unknown {
  const spec = { whole: "${values.a}", text: "<${values.a}>" };
  const objects = [{ apiVersion: "v1", kind: "Thing", metadata: { name: "a" }, spec }];
  const release: Release = JSON.parse(
    JSON.stringify({ objects, siteValues: parseSiteValues("v.yaml", yaml) }),
  );
  return render(release, { fleet: "shop", site: "0421", labels: {}, unseal: () => null })[0]?.["spec"];
}

t.test("a site's value keeps the text that was typed", async (t) => {
  const texts =
    `00421 NO 1.10 22:00 yes off True ~ Null +4912345 0x1F 1e3 1_000 -0 .5 3.0 .inf Infinity NaN 2027-01-04
    89014103211118510720 9007199254740993`.split(/\s+/);
  for (const typed of texts)
    t.strictSame(atSite(`values:\n  a: ${typed}`), { whole: typed, text: `<${typed}>` }, typed);
});

t.test("a value has a type if it is unquoted, and written as in JSON", async (t) => {
  for (const typed of ["3", "0", "-1.5", "1e-7", "true", "false"]) {
    const text = `<${typed}>`;
    t.strictSame(atSite(`values:\n  a: ${typed}`), { whole: JSON.parse(typed), text }, typed);
    t.strictSame(atSite(`values:\n  a: "${typed}"`), { whole: typed, text }, `"${typed}"`);
  }
});

t.test("names and conditions keep their text too", async (t) => {
  const yaml =
    "values: &all { 007: a, no: b }\nrules: [{ for: { site: 0421, land: NO }, set: { <<: *all } }]";
  const values = { "007": "a", no: "b" };
  t.strictSame(parseSiteValues("v.yaml", yaml), {
    values,
    rules: [{ for: { site: "0421", land: "NO" }, set: values }],
  });
});

t.test("a value that would be lost is refused", async (t) => {
  for (const [yaml, message] of Object.entries({
    "values:\n  a: #f00": /`values.a` must be a string/,
    "values:\n  a: null": /`values.a` must be a string/,
    "values:\n  a: !!int 007": /tag.*\(2:/,
    "values: { a: 1, a: 2 }": /duplicated mapping key/,
    "values: { a: 1 }\n---\nvalues: { b: 2 }": /only one YAML document/,
  }))
    t.throws(() => parseSiteValues("v.yaml", yaml), { message }, yaml);
  t.strictSame(parseSiteValues("v.yaml", "---\n# none yet\n"), {});
});
