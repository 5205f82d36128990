import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { connectAsync } from "mqtt";
import type { Test } from "tap";
import { KILL_WITH_PARENT } from "./agent-place.ts";
import { freePorts } from "./free-ports.ts";
import { logPath } from "./logs.ts";
import { pathOf } from "./programs.ts";
import { projectPath } from "./project.ts";
import { DEADLINE_MS, until } from "./until.ts";

interface NatsOptions {
  /** The port of the load balancer. */
  readonly port: number;
  /** A self-signed certificate for 127.0.0.1, and its key. */
  readonly tls: { readonly certificate: string; readonly key: string };
  /** The passwords of head office's three users, and of the sites. */
  readonly office: Readonly<Record<"operator" | "rollout" | "collector", string>>;
  readonly sites: Readonly<Record<string, string>>;
}

/** Three real NATS servers with `configs/fleet-nats.conf`, behind a TCP load balancer. */
export class NatsCluster {
  readonly urls: readonly string[];
  /** The servers to which the balancer sends new connections, in turn. */
  serving: readonly number[] = [0, 1, 2];
  readonly #servers: ChildProcess[] = [];

  private constructor(ports: readonly number[]) {
    this.urls = ports.map((port) => `mqtts://127.0.0.1:${port}`);
  }

  /** Resolves once each server accepts MQTT clients. */
  static async start(t: Pick<Test, "teardown">, options: NatsOptions): Promise<NatsCluster> {
    const ports = await freePorts(3);
    const routes = await freePorts(3);
    const cluster = new NatsCluster(ports);
    const root = await mkdtemp(join(tmpdir(), "trivet-nats-"));
    t.teardown(async () => {
      await Promise.all(cluster.#servers.map((_, nth) => cluster.kill(nth)));
      await rm(root, { recursive: true, force: true });
    });
    const { certificate, key } = options.tls;
    const files = {
      "nats.conf": fillIn(await readFile(projectPath("configs/fleet-nats.conf"), "utf8"), options),
      "tls.crt": certificate,
      "cluster.crt": certificate,
      "cluster-ca.crt": certificate,
      "tls.key": key,
      "cluster.key": key,
    };
    for (const [nth, port] of ports.entries()) {
      const cwd = join(root, `${nth}`);
      await mkdir(cwd);
      for (const [name, text] of Object.entries(files)) await writeFile(join(cwd, name), text);
      const env = {
        NODE_NAME: `nats-${nth}`,
        MQTT_LISTEN: `"127.0.0.1:${port}"`,
        ROUTE_LISTEN: `"127.0.0.1:${routes[nth]}"`,
        ROUTES: JSON.stringify(routes.map((route) => `nats://127.0.0.1:${route}`)),
      };
      const command = [pathOf("nats-server"), "-c", "nats.conf", "--log", logPath(`nats-${port}.log`)];
      const [program = "", ...args] = [...KILL_WITH_PARENT, ...command];
      cluster.#servers.push(
        spawn(program, args, {
          cwd,
          env: { ...process.env, ...env },
          stdio: ["ignore", "ignore", "inherit"],
        }),
      );
    }

    let turn = 0;
    const balancer = createServer({ noDelay: true }, (client) => {
      const port = ports[cluster.serving[turn++ % cluster.serving.length] ?? 0] ?? 0;
      pipeline(client, connect({ port, host: "127.0.0.1", noDelay: true }), client, () => undefined);
    });
    await once(balancer.listen(options.port, "127.0.0.1"), "listening");
    t.teardown(() => void balancer.close());

    const login = {
      username: "operator",
      password: options.office.operator,
      ca: certificate,
      reconnectPeriod: 0,
    };
    for (const url of cluster.urls) {
      const client = await until(`${url} serves`, DEADLINE_MS, () =>
        connectAsync(url, login, false).catch(() => null),
      );
      await client.endAsync();
    }
    return cluster;
  }

  /** Kills a server, and takes it out of the balancer as a health check would. */
  async kill(nth: number): Promise<void> {
    this.serving = [0, 1, 2].filter((each) => each !== nth && !this.#servers[each]?.killed);
    const server = this.#servers[nth];
    if (server?.kill("SIGKILL")) await once(server, "exit");
  }
}

/** Edits the file as its comments tell the operator to. */
function fillIn(config: string, { office, sites }: NatsOptions): string {
  const passwords: Readonly<Record<string, string>> = { ...office, ...sites };
  return config
    .replace(/ *# Site 0421\n.*?\n\n/s, (block) =>
      Object.keys(sites)
        .map((site) => block.replaceAll("0421", site))
        .join(""),
    )
    .replace(/(user: "?(\w+)"?, password: )"change me"/g, (_, head, user) => `${head}"${passwords[user]}"`);
}
