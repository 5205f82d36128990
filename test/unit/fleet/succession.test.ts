import { generateKeyPairSync, type KeyObject } from "node:crypto";
import { t } from "tap";
import { findThefts, signRekeyCommand } from "../../../agent/protocol/documents/rekey-command.ts";
import { idOfKey, parseSignedJson, signJson } from "../../../agent/protocol/keys/signature.ts";
import { followSuccessions, isKept, signSuccession } from "../../../agent/protocol/keys/succession.ts";

const newKey = () => generateKeyPairSync("ed25519").privateKey;
const first = newKey();
const second = newKey();
const third = newKey();
const thiefs = newKey();
const old = Buffer.from("old");
const current = Buffer.from("current");
const chain = [signSuccession(first, second, [old, current]), signSuccession(second, third, [current])];
const follow = (root: KeyObject, offered: readonly string[]) =>
  followSuccessions([root], offered).keys.map(idOfKey).join();

t.test("every earlier key leads to the newest, and to its list", async (t) => {
  for (const root of [first, second, third]) {
    const { keys, kept, successions } = followSuccessions([root], ["junk", ...chain.toReversed()]);
    t.strictSame(
      [keys.map(idOfKey), isKept(old, kept), isKept(current, kept)],
      [[idOfKey(third)], false, true],
    );
    t.strictSame(followSuccessions([root], successions).kept, kept, "what is stored is enough");
  }
});

t.test("a succession needs both signatures", async (t) => {
  const { content } = parseSignedJson(Buffer.from(chain[0] ?? ""), () => t.fail() as never);
  for (const keys of [[first], [second], [thiefs, second]])
    t.equal(follow(first, [signJson("succession", content, keys).toString()]), idOfKey(first));
});

t.test("a replaced key can name no other successor, and keep nothing", async (t) => {
  const forged = signSuccession(first, thiefs, [old]);
  const trust = followSuccessions([first], [...chain, forged]);
  t.strictSame([trust.successions, isKept(old, trust.kept)], [chain, false]);
  t.equal(follow(third, [forged]), idOfKey(third));
});

t.test("a circle ends", async (t) => {
  t.ok(follow(first, [...chain, signSuccession(third, first, [])]));
});

t.test(
  "a site that has missed the successions accepts a rekey command that the new key has signed",
  async (t) => {
    const present = { identity: newKey(), grantKey: first };
    const identity = newKey();
    const order = signRekeyCommand(
      { keyId: idOfKey(identity), replaced: [{ keyId: idOfKey(present.identity) }] },
      third,
    );
    t.strictSame(findThefts(present, { identity, order, successions: chain }), []);
    t.throws(() => findThefts(present, { identity, order }), { code: "untrusted" });
  },
);
