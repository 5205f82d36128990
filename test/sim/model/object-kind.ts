/** The kind of all objects that clients write. The cluster has other kinds for internal use. */
export const OBJECT_KIND = "thing";
