import { execFile } from "node:child_process";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { createServer } from "node:tls";
import { promisify } from "node:util";
import { t } from "tap";
import { DEADLINE_MS } from "../../harness/until.ts";
import { AUTHORITY, issue, SERVER } from "./certificates.ts";

/** Connects to a port on loopback, and prints "trusted" or the reason not to. */
const CLIENT = `
  import { TlsClient } from "${new URL("../../../agent/core/tls/tls-client.ts", import.meta.url)}";
  const { PORT, ROOT } = process.env;
  const socket = new TlsClient({ certificate: null, siteAuthorities: ROOT }).connect({ host: "127.0.0.1", port: Number(PORT) });
  socket.on("error", ({ message }) => console.log(message));
  socket.write("x", (error) => error || socket.destroy() && console.log("trusted"));`;

const dayOf = (date: string): number => Math.round((Date.parse(date) - Date.now()) / 86_400_000);

t.test("a clock that is behind does not revive an expired certificate", async (t) => {
  const directory = t.testdir();
  /** Each certificate is valid for 30 days from its date. The client's clock is on 25 December 2025, when all of them are valid. */
  const verdictOn = async (rootFrom: string, serverFrom: string): Promise<string> => {
    const root = await issue(directory, "root", { extensions: [AUTHORITY], fromDay: dayOf(rootFrom) });
    const own = await issue(directory, "broker", {
      extensions: [SERVER],
      fromDay: dayOf(serverFrom),
      by: root,
    });
    const server = createServer({ cert: own.certificate, key: own.key }, (socket) =>
      socket.on("error", () => undefined).resume(),
    );
    t.teardown(() => server.close());
    await once(server.listen(0, "127.0.0.1"), "listening");
    const env = { ...process.env, PORT: `${(server.address() as AddressInfo).port}`, ROOT: root.certificate };
    const command = ["2025-12-25", process.execPath, "--input-type=module", "--eval", CLIENT];
    return (await promisify(execFile)("faketime", command, { env, timeout: DEADLINE_MS })).stdout;
  };
  t.match(await verdictOn("2025-12-20", "2025-12-20"), /^trusted/, "both may still be valid in 2026");
  t.match(await verdictOn("2025-12-20", "2025-11-28"), /has expired/, "the server's ended in 2025");
  t.match(await verdictOn("2025-11-28", "2025-12-20"), /has expired/, "the root's ended in 2025");
});
