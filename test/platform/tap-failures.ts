const EXCERPT_LINES = 30;

interface FailedFile {
  readonly path: string;
  /** The first failed assertion, with the beginning of its diagnostics. */
  readonly firstFailure: string;
}

/** The test files that failed in a TAP report of the runner. Empty if the runner died, since the report is then incomplete. */
export function failuresIn(report: string): readonly FailedFile[] {
  if (!/^# time=/m.test(report)) return [];
  return report.split(/^(?=# Subtest: )/m).flatMap((section) =>
    [...section.matchAll(/^not ok \d+ - (\S+\.test\.js)/gm)].map(([, path = ""]) => {
      const lines = section.slice(section.search(/^ *not ok /m)).split("\n");
      return { path, firstFailure: lines.slice(0, EXCERPT_LINES).join("\n").trimEnd() };
    }),
  );
}
