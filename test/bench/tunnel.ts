import { appendFile } from "node:fs/promises";
import { Office } from "../harness/fleet/desk.ts";
import { DEADLINE_MS, until } from "../harness/until.ts";

/** Measures a tunnel through Mosquitto with TLS, all on loopback. A real link adds its round trip to a request, and three to a new tunnel. */

const cleanups: (() => unknown)[] = [];
const lifetime = { teardown: (cleanup: () => unknown) => void cleanups.push(cleanup) };

async function medianMs(count: number, act: () => Promise<unknown>): Promise<string> {
  const times: number[] = [];
  for (let nth = 0; nth < count; nth++) {
    const startMs = performance.now();
    await act();
    times.push(performance.now() - startMs);
    // A site reads 100 packets a second, which a person does not reach.
    await new Promise((resolve) => setTimeout(resolve, 30));
  }
  return `${times.sort((a, b) => a - b)[count >> 1]?.toFixed(1)} ms`;
}

try {
  const office = await Office.open(lifetime, "0421");
  const [box] = await office.openSite("0421");
  await box.execute([
    "CREATE TABLE sale (cents)",
    "CREATE TABLE photo (jpeg)",
    ...Array(8).fill("INSERT INTO photo VALUES (randomblob(500000))"),
  ]);
  const holder = JSON.parse(await office.run("--site 0421 status --json")).node.name;
  const other = holder === "till-1" ? "till-2" : "till-1";
  const connect = async (node: string) => {
    const output = office.start(lifetime, `site connect 0421 --node ${node}`);
    const url = new URL(
      await until("the URL", DEADLINE_MS, async () => /^Dashboard +(\S+)/m.exec(output())?.[1] ?? null),
    );
    const headers = { authorization: `Bearer ${url.searchParams.get("token")}` };
    return async (path: string) =>
      (await (await fetch(`${url.origin}${path}`, { headers })).arrayBuffer()).byteLength;
  };
  const direct = await connect(holder);
  const relayed = await connect(other);
  const sell = () => medianMs(100, () => box.execute(["INSERT INTO sale VALUES (250)"]));
  const download = async (get: typeof direct): Promise<string> => {
    const startMs = performance.now();
    return `${Math.round((await get("/db/backup")) / 1.024 / (performance.now() - startMs))} KiB/s`;
  };
  const show = (what: string, figure: string): void => console.log(`${what.padEnd(62)} ${figure}`);

  show(
    "a request on the box itself",
    await medianMs(100, async () => (await fetch(`${box.url}/livez`)).text()),
  );
  show("a request through a tunnel", await medianMs(100, () => direct("/livez")));
  show("the same, to a box that does not hold the uplink", await medianMs(100, () => relayed("/livez")));
  show("trivet status on the box", await medianMs(9, () => office.run(`status --api ${box.url}`)));
  show("trivet --site 0421 status", await medianMs(9, () => office.run("--site 0421 status")));
  show("a sale", await sell());
  const [limited, during] = await Promise.all([download(relayed), sell()]);
  show("a sale during a download", during);
  show("the download, with the default tunnel-rate", limited);
  await appendFile(office.path("fleet.yaml"), "settings: { tunnel-rate: 1000000000 }\n");
  await office.run("fleet publish");
  await office.until("fleet status 0421", /state +applied/);
  show("the download, without that limit", await download(relayed));
} finally {
  for (const cleanup of cleanups.reverse()) await cleanup();
}
