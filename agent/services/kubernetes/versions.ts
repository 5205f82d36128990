import { createProblem, type Problem } from "../../core/status/problems.ts";
import { unhealthy } from "./report.ts";

/** The API servers of a cluster may be at most one minor version apart (kubernetes.io/releases/version-skew-policy). */

interface VersionedBox {
  readonly name: string;
  /** The minor version of the box's Kubernetes. It is missing until the box has been allowed to start Kubernetes. */
  readonly minor?: number;
}

/** Returns why a new box with this minor version must not start Kubernetes beside `boxes`, or null if it may. */
export function findSkew(boxes: readonly VersionedBox[], minor: number): Problem | null {
  const other = boxes.find((box) => Math.abs((box.minor ?? minor) - minor) > 1);
  if (other === undefined) return null;
  return unhealthy(
    `Kubernetes 1.${minor} cannot join ${other.name}, which runs 1.${other.minor}, so it does not start on this box. Install the same version of trivet-kubernetes as on the other boxes.`,
  );
}

/** Returns a notice if the boxes have several minor versions. */
export function findMixedVersions(boxes: readonly VersionedBox[]): readonly Problem[] {
  const minors = [...new Set(boxes.flatMap(({ minor }) => minor ?? []))].sort((a, b) => a - b);
  if (minors.length < 2) return [];
  const groups = minors.map((minor) => {
    const names = boxes.flatMap((box) => (box.minor === minor ? box.name : []));
    return `1.${minor} on ${names.sort().join(", ")}`;
  });
  const text = `The boxes run different versions of Kubernetes: ${groups.join("; ")}.`;
  return [createProblem("kubernetes-versions-differ", "kubernetes", text)];
}
