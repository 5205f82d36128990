import type { Overview } from "./use-overview.ts";

/** Shows this box's score and how to improve it. The section is collapsed, because none of it is urgent. */
export function OwnScore({ overview: { score } }: { readonly overview: Overview }): preact.JSX.Element {
  const figures = score.dimensions.flatMap((dimension) => dimension.figures);
  const advice = figures
    .filter((figure) => figure.advice !== null && figure.gain >= 1)
    .sort((a, b) => b.gain - a.gain);
  return (
    <details class="wide">
      <summary>
        Score of {score.node.name}: {score.score === null ? "measuring" : `${Math.round(score.score)} of 100`}
      </summary>
      {score.machine && <p class="soft">{score.machine}</p>}
      <table>
        <tbody>
          {score.dimensions.map(({ name, mark, figures }) => (
            <tr key={name}>
              <th scope="row">{name}</th>
              <td>
                {mark === null ? (
                  "unknown"
                ) : (
                  <meter value={mark} title={`${Math.round(100 * mark)} of 100`} />
                )}
              </td>
              <td class="soft">{figures[0]?.shown ?? ""}</td>
            </tr>
          ))}
        </tbody>
      </table>
      <ul>
        {score.obstacles.map(({ code, text }) => (
          <li key={code} class="bad">
            {text}
          </li>
        ))}
        {advice.map(({ name, gain, advice }) => (
          <li key={name} class="soft">
            <b>+{Math.round(gain)}</b> {advice}
          </li>
        ))}
      </ul>
    </details>
  );
}
