/** One observation of something on this box that an update could break. */
export interface Part {
  /** Such as "the agent" or "till.service". The replicas of a pod share a name. */
  readonly name: string;
  readonly works: boolean;
  /** Changes at each restart, so that a crash between two observations is noticed. */
  readonly run?: string;
  /** True if the part has crashed within `SETTLED_MS`. If that was so before an update, another crash is not the update's fault. */
  readonly isUnsettled?: boolean;
  /** True if the part may leave the box for a good reason, as a pod may. */
  readonly mayLeave?: boolean;
}

export const SETTLED_MS = 120_000;

export function toParts(worksByName: Readonly<Record<string, boolean | undefined>>): readonly Part[] {
  return Object.entries(worksByName).map(([name, works = false]) => ({ name, works }));
}
