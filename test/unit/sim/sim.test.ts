import { readFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { parameter, SEED } from "../../harness/parameter.ts";
import { projectPath } from "../../harness/project.ts";
import { isProgramError, Violation } from "../../sim/checks/violation.ts";
import { dismiss } from "../../sim/mutations/hunt.ts";
import { editsOf } from "../../sim/mutations/mutation.ts";
import { MUTATIONS } from "../../sim/mutations/mutations.ts";
import { marksIn, plant, rewriteSource } from "../../sim/rewrite-source.ts";
import { runSimulator } from "../../sim/run-simulator.ts";
import { BUGS } from "../../system/planted/bugs.ts";

const SEEDS = parameter("SEEDS", 2);

t.test("a sample of seeds finds no violation", async (t) => {
  const { code, lines } = await runSimulator("--first", String(SEED), "--seeds", String(SEEDS));
  t.equal(code, 0, lines.join("\n"));
  t.match(lines.join("\n"), new RegExp(`^${SEEDS} seeds, 0 violations, `, "m"));
});

t.test("dismiss() rejects a seed that also fails without the bug, or that fails for another reason", (t) => {
  const wrong = { failure: "wrong" } as const;
  const sound = { violation: null };
  t.equal(dismiss({}, wrong, sound), null);
  t.match(dismiss({}, wrong, { violation: "x" }), "fails without the bug");
  t.match(dismiss({}, { failure: "stuck" }, sound), "not to stop the cluster");
  t.equal(dismiss({ stops: true }, { failure: "stuck" }, sound), null);
  const broken = new Error("the log failed", { cause: new TypeError("x is not a function") });
  t.ok(isProgramError(broken) && !isProgramError(new Violation("two leaders", { cause: new Error() })));
  t.match(dismiss({}, { failure: "program-error" }, sound), "does not run");
  t.match(dismiss({}, { failure: "undecided" }, sound), "nobody knows");
  t.end();
});

t.test("rewriteSource() turns marks into calls and plants the bug", (t) => {
  const text = "if (a) {\n    // mark: raft: rare\n    b();\n}\nlet c = `// mark: not one`;\n";
  t.strictSame(marksIn(text), ["raft: rare"]);
  const mutation = { file: "f.ts", find: "b(); }", replace: "}" };
  t.equal(
    rewriteSource(text, [mutation]),
    'if (a) {\n    globalThis.simulatorMark("raft: rare");\n    }\nlet c = `// mark: not one`;\n',
  );
  t.throws(() => rewriteSource(text, [{ ...mutation, find: "d();" }]), /finds its place 0 times in f.ts/);
  t.throws(() => rewriteSource(`${text}${text}`, [mutation]), /finds its place 2 times/);
  t.end();
});

t.test("every bug of system/planted finds its place in the agent, once", async (t) => {
  for (const bug of BUGS)
    t.doesNotThrow(() => plant(readFileSync(projectPath("agent", bug.file), "utf8"), bug), bug.name);
});

t.test("every mutation finds its place in the agent, once", (t) => {
  const root = projectPath("agent");
  for (const mutation of MUTATIONS) {
    for (const edit of editsOf(mutation)) {
      const text = readFileSync(join(root, edit.file), "utf8");
      t.not(rewriteSource(text, [edit]), rewriteSource(text, []), mutation.name);
      t.not(edit.replace, "", `${mutation.name}: an "if" without braces would take the next statement`);
    }
  }
  t.equal(new Set(MUTATIONS.map(({ name }) => name)).size, MUTATIONS.length);
  t.end();
});
