/**
 * Returns the number in the environment variable `TEST_<name>`, or else `usual`. Tests use it for sizes and counts, which
 * `test/system/long-forms.ts` raises. Throws if the variable is not a number.
 */
export function parameter(name: string, usual: number): number {
  const value = Number(process.env[`TEST_${name}`] || usual);
  if (!Number.isFinite(value)) throw new Error(`TEST_${name} must be a number.`);
  return value;
}

/** The seed of all generated test cases. The system tier draws a new one for each run, and prints it. */
export const SEED = parameter("SEED", 1);
