import { configureGlobal } from "fast-check";
import { SEED } from "./parameter.ts";

// Tests import the library from here, because its default seed is random.
configureGlobal({ seed: SEED });

export * as fc from "fast-check";
