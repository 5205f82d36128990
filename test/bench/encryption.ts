import type { Bus, BusOptions } from "../../agent/core/bus/bus.ts";
import { systemRandom } from "../../agent/platform/random.ts";
import {
  cipherOf,
  encrypted,
  meshed,
  nodeIdOf,
  openBus,
  presenceMessageOf,
  urlOf,
} from "../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../harness/bus/node-with-certificate.ts";

/**
 * Measures an append and its response between two nodes in this process, over their brokers. It also measures the encryption that both
 * messages need on a site's broker. The rounds alternate, so that other load on the machine affects both figures. The figures are the CPU
 * time of both nodes together.
 *
 * Set `OPENSSL_ia32cap=~0x200000200000000` to disable the CPU's AES instructions, which many small ARM boxes lack.
 */
const ROUNDS = 9;
const ANSWER = Buffer.alloc(60, 1);
const SIZES = [
  { what: "one row, 400 bytes", bytes: 400, count: 1_500 },
  { what: "a batch, 16 KiB", bytes: 16 * 1024, count: 500 },
  { what: "a snapshot chunk, 64 KiB", bytes: 64 * 1024, count: 200 },
] as const;

interface Pair {
  /** Resolves with the microseconds of CPU that an append of this size and its response take. */
  readonly run: (bytes: number, count: number) => Promise<number>;
  readonly close: () => Promise<unknown>;
}

type NodeOptions = Partial<BusOptions> & { readonly nodeId: string };

async function openPair(ofA: NodeOptions, ofB: NodeOptions): Promise<Pair> {
  const a = await openBus("a", ofA);
  const b = await openBus("b", { ...ofB, seeds: [urlOf(a)] });
  await meshed(a, b);
  b.onDatagram("append", () => b.send(ofA.nodeId, "answer", ANSWER));
  return {
    run: (bytes, count) => measure(a, ofB.nodeId, Buffer.alloc(bytes, 1), count),
    close: () => Promise.all([a.close(), b.close()]),
  };
}

function measure(a: Bus, to: string, body: Buffer, count: number): Promise<number> {
  return new Promise((resolve) => {
    const before = process.cpuUsage();
    let left = count;
    const append = (): boolean => a.send(to, "append", body);
    const stop = a.onDatagram("answer", () => {
      left -= 1;
      if (left > 0) return void append();
      stop();
      const { user, system } = process.cpuUsage(before);
      resolve((user + system) / count);
    });
    append();
  });
}

const median = (figures: readonly number[]): number =>
  figures.toSorted((a, b) => a - b)[Math.floor(figures.length / 2)] ?? Number.NaN;

const sender = cipherOf("a");
const receiver = cipherOf("b");
sender.decryptPresence(nodeIdOf("b"), receiver.encryptPresence(presenceMessageOf("b")));
receiver.decryptPresence(nodeIdOf("a"), sender.encryptPresence(presenceMessageOf("a")));

/** Returns the microseconds of CPU that it takes to encrypt and decrypt an append and its answer. */
function measureEncryption(bytes: number, count: number): number {
  const messages = [Buffer.alloc(bytes, 1), ANSWER];
  const before = process.cpuUsage();
  for (let nth = 0; nth < count; nth++)
    for (const plain of messages) receiver.decryptDatagram(encrypted(sender, nodeIdOf("b"), plain));
  const { user, system } = process.cpuUsage(before);
  return (user + system) / count;
}

const clusterKey = systemRandom.bytes(32);
const pair = await openPair(nodeWithCertificate(clusterKey), nodeWithCertificate(clusterKey));
for (const { what, bytes, count } of SIZES) {
  const rounds: Readonly<Record<"encryption" | "tls", number>>[] = [];
  for (let round = 0; round < ROUNDS; round++)
    rounds.push({
      encryption: measureEncryption(bytes, count),
      tls: await pair.run(bytes, count),
    });
  const [encryptionUs, tlsUs] = (["encryption", "tls"] as const).map((figure) =>
    median(rounds.map((figures) => figures[figure]))
      .toFixed(0)
      .padStart(5),
  );
  process.stdout.write(
    `${what.padEnd(28)} ${tlsUs} us over TLS; a site's broker would need ${encryptionUs} us of encryption\n`,
  );
}
await pair.close();
