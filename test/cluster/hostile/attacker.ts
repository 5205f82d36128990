import { once } from "node:events";
import { connect } from "node:net";
import { attacksOn } from "./broker-attacks.ts";

/**
 * Attacks the broker on a local port. Arguments: `ATTACK PORT CLUSTER NODE HEADER`. Prints a line when it begins, and reconnects
 * whenever it is disconnected. When its standard input ends, it prints the number of connections and exits.
 */
const [name = "", port = "", cluster = "", nodeId = "", header = ""] = process.argv.slice(2);
/** The attacker's source address. The cluster's nodes connect from 127.0.0.1. */
const ADDRESS = "127.0.0.66";

const attack = attacksOn({ cluster, nodeId, header: Buffer.from(header, "hex") }).find(
  (each) => each.name === name,
);
if (attack === undefined) throw new Error(`There is no attack "${name}"`);
const { connections, first, again, isDeaf = false } = attack;
let count = 0;

async function runOne(): Promise<void> {
  const socket = connect({ host: "127.0.0.1", port: Number(port), localAddress: ADDRESS });
  const closed = new Promise((resolve) => socket.once("close", resolve));
  socket.on("error", () => undefined);
  count++;
  socket.write(first());
  // The broker disconnects a client that sends more than a few bytes before CONNACK.
  if (again !== undefined) await Promise.race([once(socket, "data").catch(() => null), closed]);
  if (isDeaf) socket.pause();
  else socket.resume();
  while (again !== undefined && !socket.destroyed)
    if (!socket.write(again)) await Promise.race([once(socket, "drain").catch(() => null), closed]);
  await closed;
}

async function run(): Promise<never> {
  for (;;) await runOne();
}

console.log("attacking");
process.stdin.resume().on("end", () => process.stdout.write(`${count}\n`, () => process.exit()));
await Promise.all(Array.from({ length: connections }, run));
