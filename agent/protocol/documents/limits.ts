/** This is apart from `enrolment.ts`, because every agent needs it, and only the boxes of a fleet load that file. */
export const ENROLMENT_BYTES_MAX = 64 * 1024;
