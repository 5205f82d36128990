import * as fc from "fast-check";
import { SEED } from "./parameter.ts";

// Tests import the library from here, because its default seed is random.
fc.configureGlobal({ seed: SEED });

export { fc };
