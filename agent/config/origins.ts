/** The parts of a fleet's documents that a setting can come from, as they are shown to people. */
export const ORIGINS = ["fleet", "fleet rule", "site", "site rule"] as const;
export type Origin = (typeof ORIGINS)[number];
