import { t } from "tap";
import { isTopicFilter, matchesTopic } from "../../../agent/platform/text/topic-filter.ts";
import { FilterTree } from "../../../agent/services/devices/filter-tree.ts";
import { fc } from "../../harness/fast-check.ts";

const pathOf = (...levels: readonly string[]) =>
  fc.array(fc.constantFrom(...levels), { minLength: 1, maxLength: 4 }).map((each) => each.join("/"));

t.test("a tree finds the filters that match a topic, and is empty once they are deleted", async (t) => {
  const filters = fc.uniqueArray(pathOf("a", "b", "", "$a", "+", "#").filter(isTopicFilter), {
    maxLength: 30,
  });
  const property = fc.property(filters, pathOf("a", "b", "", "$a"), (all, topic) => {
    const tree = new FilterTree<string>();
    for (const filter of all) tree.add(filter, filter);
    const found = [...tree.match(topic)].sort();
    for (const filter of all) tree.delete(filter, filter);
    return (
      tree.isEmpty &&
      found.join(" ") ===
        all
          .filter((filter) => matchesTopic(filter, topic))
          .sort()
          .join(" ")
    );
  });
  await t.resolves(fc.assert(property, { numRuns: 2_000 }));
});
