import { generateKeyPairSync } from "node:crypto";
import { t } from "tap";
import { isOperatorToken, operatorToken } from "../../../agent/core/security/keys/operator-token.ts";

const key = generateKeyPairSync("ed25519").privateKey;
const other = generateKeyPairSync("ed25519").privateKey;
const order = { port: 4001, method: "POST", path: "/cluster/access?name=me" };
const SAID_MS = 1_700_000_000_000;
const now = { wallMs: SAID_MS + 10, upMs: 1_000_000 };

t.test("operatorToken() is valid for one request to one agent, for a limited time", async (t) => {
  const token = operatorToken(key, order, SAID_MS);
  t.ok(isOperatorToken(token, key, order, now));
  for (const changed of [{ port: 4002 }, { method: "GET" }, { path: "/x" }])
    t.notOk(isOperatorToken(token, key, { ...order, ...changed }, now), JSON.stringify(changed));
  t.notOk(isOperatorToken(token, other, order, now), "for another agent");
  t.notOk(isOperatorToken(token, key, order, { ...now, wallMs: SAID_MS + 61_000 }), "too old");
  t.notOk(isOperatorToken(token, key, order, { ...now, upMs: 5 }), "issued before the agent started");
  for (const text of [
    "",
    "operator",
    `operator.${SAID_MS}.`,
    `operator.x.${token.split(".").at(-1)}`,
    "a.b.c",
  ])
    t.notOk(isOperatorToken(text, key, order, now), text);
});
