/** The build defines this constant. It is absent when the sources run unbundled. */
declare const TRIVET_VERSION: string | undefined;

export const VERSION: string = typeof TRIVET_VERSION === "string" ? TRIVET_VERSION : "0.0.0-source";
