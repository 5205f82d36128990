import t from "tap";
import { DevEvents } from "../../../agent/cli/dev/dev.ts";
import type { DevNodeView } from "../../../agent/cli/dev/dev-node.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";

/** `role` is null for a node that is down. */
function viewOf(name: string, role: "leader" | "follower" | null, term = 1): DevNodeView {
  const status = { raft: { role, term } } as AgentStatus;
  return {
    name,
    api: "",
    pid: undefined,
    reason: "",
    ...(role === null ? { state: "killed", status: undefined } : { state: "up", status }),
  };
}

t.test("DevEvents reports which node died, and how long the others had no leader", async (t) => {
  const story = new DevEvents();
  const tick = (nowMs: number, ...roles: readonly ("leader" | "follower" | null)[]): boolean =>
    story.update(
      roles.map((role, nth) => viewOf(`node-${nth + 1}`, role, nowMs < 200 ? 1 : 2)),
      nowMs,
      "08:14:27",
    );
  t.notOk(tick(0, "leader", "follower", "follower"));
  t.ok(tick(100, null, "follower", "follower"), "the leader was lost just now");
  t.notOk(tick(110, null, "follower", "follower"));
  tick(210, null, "leader", "follower");
  tick(300, null, "leader", null);
  tick(400, "follower", "leader", null);
  t.strictSame(story.lines(9), [
    "08:14:27 node-1 is the leader",
    "08:14:27 node-1 died; node-2 became leader after 110 ms",
    "08:14:27 node-3 died; node-2 is the leader",
    "08:14:27 node-1 is back",
  ]);
  t.equal(story.lines(2).length, 2);
});

t.test("DevEvents reports a death before the node's return, even if it has cost the quorum", async (t) => {
  const story = new DevEvents();
  const tick = (term: number, ...roles: readonly ("leader" | "follower" | null)[]): boolean =>
    story.update(
      roles.map((role, nth) => viewOf(`node-${nth + 1}`, role, term)),
      0,
      "08:14:27",
    );
  tick(1, "follower", "follower", "leader");
  tick(1, "follower", null, "leader");
  tick(1, "follower", null, null);
  tick(1, "follower", null, "follower");
  tick(2, "leader", null, "follower");
  t.strictSame(story.lines(3), [
    "08:14:27 node-3 died; no node is the leader",
    "08:14:27 node-3 is back",
    "08:14:27 node-1 is the leader",
  ]);
});
