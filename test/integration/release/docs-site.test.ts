import { spawnSync } from "node:child_process";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";
import { t } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";

needPrograms("mkdocs");

const filesIn = (directory: string, extension: string): readonly string[] =>
  readdirSync(directory, { recursive: true, encoding: "utf8" }).filter((name) => name.endsWith(extension));
const found = (text: string, pattern: RegExp): readonly string[] =>
  Array.from(text.matchAll(pattern), ([, group = ""]) => group);

/** Returns the anchors that GitHub gives to the headings of a page. */
function githubAnchors(markdown: string): readonly string[] {
  const anchors = found(markdown.replace(/^```.*?^```$/gms, ""), /^#+ (.*)$/gm).map((title) =>
    title
      .toLowerCase()
      .replace(/\]\(.*?\)|[^\p{L}\p{N}_ -]/gu, "")
      .replaceAll(" ", "-"),
  );
  return anchors.map((anchor, nth) => {
    const repeats = anchors.slice(0, nth).filter((earlier) => earlier === anchor).length;
    return repeats === 0 ? anchor : `${anchor}-${repeats}`;
  });
}

t.test("the documentation site", async (t) => {
  const site = t.testdir();
  const { status, stderr } = spawnSync("npm", ["run", "docs", "--", "--site-dir", site], {
    cwd: projectPath(),
    encoding: "utf8",
  });
  if (!t.equal(status, 0, "builds without a warning", { stderr })) return;
  // A web server shows 404.html at any address, so its links start at the server's root.
  const names = filesIn(site, ".html").filter((name) => name !== "404.html");
  const pages = new Map(names.map((name) => [join(site, name), readFileSync(join(site, name), "utf8")]));

  const dead = [...pages].flatMap(([path, html]) =>
    found(html, /<[^<>]*\b(?:href|src|srcset)="([^"]+)"/g).flatMap((link) => {
      const url = new URL(link, pathToFileURL(path));
      if (url.protocol !== "file:") return [];
      const target = fileURLToPath(url);
      const anchor = decodeURIComponent(url.hash.slice(1));
      const isAlive = anchor === "" ? existsSync(target) : pages.get(target)?.includes(` id="${anchor}"`);
      return isAlive ? [] : [`${path.slice(site.length + 1)}: ${link}`];
    }),
  );
  t.strictSame(dead, [], "has no dead link or anchor");

  const loaded = /<(?:link|script|img)\b[^<>]*\b(?:href|src)="((?:https?:)?\/\/[^"]+)"/g;
  t.strictSame(found([...pages.values()].join(""), loaded), [], "loads nothing from the network");

  for (const name of filesIn(projectPath("docs"), ".md"))
    t.strictSame(
      found(pages.get(join(site, name.replace(/md$/, "html"))) ?? "", /<h\d id="([^"]+)"/g),
      githubAnchors(readFileSync(projectPath("docs", name), "utf8")),
      `${name} has the same anchors as on GitHub`,
    );
});
