import { execFileSync } from "node:child_process";

export const CONNECTION = { url: process.env.URL, authToken: process.env.WRITER };
/** A double cannot hold this number. */
export const LARGE = 9_007_199_254_740_993n;
export const PHOTO = Buffer.of(0, 255, 128, 0, 10);
export const CANCELLED = new Error("The customer has changed their mind.");

/** Runs a package's command, and returns its output. */
export function npx(command, ...args) {
  return execFileSync(`node_modules/.bin/${command}`, args, { encoding: "utf8" });
}

/** Sells from 20 tills at once. A driver does not retry, so every transaction must succeed at the first attempt. */
export function atTwentyTills(sell) {
  return Promise.all(Array.from({ length: 20 }, sell));
}
