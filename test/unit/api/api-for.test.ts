import { IncomingMessage, ServerResponse } from "node:http";
import { Socket } from "node:net";
import t from "tap";
import { formatStatus } from "../../../agent/cli/format-status.ts";
import { type ListenerKind, parseRequestTarget } from "../../../agent/core/api/http/api-request.ts";
import { QueryString } from "../../../agent/core/api/http/query-string.ts";
import { apiFor } from "../../../agent/core/api/routes/rqlite-discovery.ts";
import type { AgentStatus, MemberStatus } from "../../../agent/core/status/agent-status.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";

const LOCAL = "http://127.0.0.1:4001";

/** A status in which `a1` has a link to the broker of `a2` at `host`. */
function statusWithLink(host: string): AgentStatus {
  const link = { url: `mqtts://${host}:8883`, nodeId: "a2", up: true, reason: "", code: null };
  return { ...sampleStatus(), links: [link] };
}

const member = (nodeId: string, https: string | null): MemberStatus => ({
  nodeId,
  memberId: nodeId,
  name: nodeId,
  role: "voter",
  reachable: true,
  replication: null,
  api: LOCAL,
  https,
  etcd: null,
  awayMs: null,
  host: null,
});

/** The address of `asked` that `a1` returns to a client that reached it as `host`. */
function addressFor(
  from: ListenerKind,
  host: string,
  asked: MemberStatus,
  status: AgentStatus,
): string | null {
  const incoming = new IncomingMessage(new Socket());
  Object.assign(incoming, { httpVersion: "1.1", headers: { host }, headersDistinct: { host: [host] } });
  const outgoing = new ServerResponse(incoming);
  const target = parseRequestTarget("/nodes");
  const parameters = new QueryString("");
  return apiFor(
    asked,
    {
      incoming,
      outgoing,
      target,
      parameters,
      listener: from,
      admit: () => ({ who: "operator", role: "admin" }) as const,
    },
    status,
  );
}

t.test("apiFor() gives a local client the addresses of other agents on this machine", async (t) => {
  const other = member("a2", "https://0.0.0.0:4443");
  t.equal(addressFor("loopback", "127.0.0.1:4001", member("a1", null), statusWithLink("10.0.0.2")), LOCAL);
  t.equal(addressFor("loopback", "127.0.0.1:4001", other, statusWithLink("10.0.0.2")), null);
  t.equal(addressFor("loopback", "127.0.0.1:4001", other, statusWithLink("127.0.0.1")), LOCAL);
});

t.test("apiFor() gives a network client network addresses", async (t) => {
  const any = "https://0.0.0.0:4443";
  const away = statusWithLink("10.0.0.2");
  const ask = (asked: MemberStatus, status = away, host = "shop-1:4443"): string | null =>
    addressFor("network", host, asked, status);
  t.equal(ask(member("a1", any)), "https://shop-1:4443", "the name that the client used for this node");
  t.equal(
    ask(member("a2", any)),
    "https://10.0.0.2:4443",
    "the address at which this node reaches the other",
  );
  t.equal(ask(member("a2", "https://[::]:4443"), statusWithLink("[fe80::2]")), "https://[fe80::2]:4443");
  t.equal(
    ask(member("a2", "https://10.9.9.9:4443")),
    "https://10.9.9.9:4443",
    "the address that the other node listens on",
  );
  t.equal(ask(member("a2", null)), null);
  t.equal(ask(member("a2", any), sampleStatus()), null, "its address is unknown");

  const here = statusWithLink("127.0.0.1");
  t.equal(ask(member("a2", any), here), "https://shop-1:4443", "two agents on one machine");
  const local = member("a2", "https://127.0.0.1:4444");
  t.equal(ask(local, here), null);
  t.equal(ask(local, here, "127.0.0.1:4443"), "https://127.0.0.1:4444");
  t.equal(ask(local, away, "127.0.0.1:4443"), null);
});

t.test("trivet status shows the addresses at which a user on that box reaches the others", async (t) => {
  const members = [member("a1", null), member("a2", "https://0.0.0.0:4443"), member("a3", null)];
  const lines = formatStatus({ ...statusWithLink("10.0.0.2"), members }).join("\n");
  t.match(lines, /^a1 .* http:\/\/127\.0\.0\.1:4001$/m);
  t.match(lines, /^a2 .* https:\/\/10\.0\.0\.2:4443$/m);
  t.match(lines, /^a3 .* -$/m, "on this box, that address is a different agent");
});
