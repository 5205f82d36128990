import { entryOf, needsAttention, type Problem, worstSeverity } from "../core/status/problems.ts";

/** The class that colours each severity. */
export const TONES = { critical: "bad", warning: "fair", notice: "good", none: "good" } as const;

/** Shows the parts of a text that are in backquotes as code. */
export function WithCode({ text }: { readonly text: string }): preact.JSX.Element {
  return <>{text.split("`").map((part, nth) => (nth % 2 === 1 ? <code key={part}>{part}</code> : part))}</>;
}

/** Lists the problems with their remedies. Hidden if there are none. */
export function ProblemList({
  problems,
}: {
  readonly problems: readonly Problem[];
}): preact.JSX.Element | null {
  if (problems.length === 0) return null;
  const needsAnyone = problems.some(needsAttention);
  return (
    <section
      class={needsAnyone ? `wide problems attention ${worstSeverity(problems)}` : "wide problems"}
      aria-labelledby="problems"
    >
      <h2 id="problems">{needsAnyone ? "Needs attention" : "Notices"}</h2>
      <ul>
        {problems.map(({ id, severity, text, remedy }) => (
          <li key={`${id} ${text}`}>
            <strong>{severity}</strong> {text}
            <small>
              <WithCode text={remedy} />
            </small>
            <small class="soft">See {entryOf(id)}</small>
          </li>
        ))}
      </ul>
    </section>
  );
}
