/** Of all objects that clients write; the cluster keeps others for itself. */
export const OBJECT_KIND = "thing";
