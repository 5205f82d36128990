import { readFileSync } from "node:fs";
import { t } from "tap";
import { PAGES } from "../../../docs/generate/main.ts";
import { projectPath } from "../../harness/project.ts";

t.test("the reference pages match the code", async (t) => {
  for (const { path, render } of PAGES)
    t.equal(
      readFileSync(projectPath(path), "utf8"),
      render(),
      `${path} is what "npm run docs:reference" writes`,
    );
});
