import { systemRandom } from "../../platform/random.ts";
import { CLUSTER_KEY_BYTES } from "../agent-settings.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer } from "../command.ts";
import { apisForAdmin, DATA_FLAG, keyInUse } from "../operator-keys.ts";

const show: Command = {
  name: "show",
  summary: "print the cluster key that this node uses",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, DATA_FLAG],
  examples: [{ line: "(umask 077; trivet key show > trivet.key)", does: "saves the key for a new box" }],
  async run(given, io) {
    const key = Buffer.from(keyInUse(given, io.env).secret).toString("hex");
    printAnswer(given, io, { key }, key);
    return EXIT_CODE.done;
  },
};

const rotate: Command = {
  name: "rotate",
  summary: "replace the cluster key while the cluster keeps running",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: [],
  async run(given, io) {
    const answer = await callAgent(apisForAdmin(given, io.env), "/cluster/key/rotate");
    const text = `Rotating cluster key ${answer["replacing"]}. Run \`trivet status\` to see when it is done.`;
    printAnswer(given, io, answer, text);
    return EXIT_CODE.done;
  },
};

export const keyCommand: Command = {
  name: "key",
  summary: "generate a cluster key, or show or rotate the current one",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG],
  subcommands: [show, rotate],
  examples: [
    {
      line: "(umask 077; trivet key > /etc/trivet.key)",
      does: "creates a key for trivet agent --key: copy it to every box, and keep it secret",
    },
  ],
  async run(given, io) {
    const key = newClusterKey();
    printAnswer(given, io, { key }, key);
    return EXIT_CODE.done;
  },
};

/** Returns a new random key in the format of a key file. */
export function newClusterKey(): string {
  return Buffer.from(systemRandom.bytes(CLUSTER_KEY_BYTES)).toString("hex");
}
