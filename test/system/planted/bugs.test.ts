import { t } from "tap";
import { BUGS } from "./bugs.ts";
import { PlantedTree } from "./planted-tree.ts";

const tree = new PlantedTree();

for (const bug of BUGS)
  t.test(bug.name, async (t) => {
    t.match(tree.test(bug, bug.caughtBy), `\nFAIL ${bug.caughtBy}: `);
  });
