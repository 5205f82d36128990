import { t } from "tap";
import { loadCommands } from "../../../agent/commands.ts";

t.test("each command is loaded alone by its own name", async (t) => {
  const all = await loadCommands();
  t.ok(all.length > 1);
  for (const { name } of all) {
    const loaded = await loadCommands(name);
    t.strictSame(
      loaded.map((command) => command.name),
      [name],
    );
  }
});
