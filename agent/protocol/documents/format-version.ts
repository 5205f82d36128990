/**
 * Formats a document's version for people. A version is the Unix time, in seconds, at which the document was signed, so it is shown as a date
 * such as `2027-01-01T10:23:17Z`. A version that is no plausible time, such as one from a stolen key, is shown as it is.
 */
export function formatVersion(version: number | string): string {
  const text = `${version}`;
  return /^\d{10}$/.test(text) ? new Date(1_000 * Number(text)).toISOString().replace(".000", "") : text;
}
