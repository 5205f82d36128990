import { useEffect, useState } from "preact/hooks";
import type { AppSummary } from "../services/fleet/apps-link.ts";
import { usePolled } from "./use-polled.ts";

const TIME = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short" });
const TONES: Readonly<Record<string, string>> = { ready: "good", failed: "bad", unhealthy: "bad" };

/** The site's apps, and the last failure of each. Hidden if there are none. */
export function Apps({ site }: { readonly site: string }): preact.JSX.Element | null {
  const { apps = [] } = usePolled<{ readonly apps: readonly AppSummary[] }>("apps", "This box").value ?? {};
  if (apps.length === 0) return null;
  return (
    <section class="wide apps" aria-labelledby="apps">
      <h2 id="apps">Apps</h2>
      <ul>
        {apps.map(({ name, state, running, wanted, reason, pods, lastFailure }) => (
          <li key={name}>
            <p class="figures">
              <strong>{name}</strong>
              <span class={TONES[state] ?? "fair"}>{state}</span>
              <span>
                release {running === wanted ? running : `${running ?? "none"} → ${wanted ?? "none"}`}
              </span>
              {pods && (
                <span>{`${pods.ready} of ${pods.total} ${pods.total === 1 ? "pod" : "pods"} ready`}</span>
              )}
              {pods && <span>{`${pods.restarts} ${pods.restarts === 1 ? "restart" : "restarts"}`}</span>}
            </p>
            {reason !== null && reason !== lastFailure?.reason && <p>{reason}</p>}
            {lastFailure && <Failure key={lastFailure.atMs} app={name} site={site} failure={lastFailure} />}
          </li>
        ))}
      </ul>
    </section>
  );
}

interface FailureProps {
  readonly app: string;
  readonly site: string;
  readonly failure: NonNullable<AppSummary["lastFailure"]>;
}

/** A failure is open for this long. After that, it would only push the rest of the page down. */
const OPEN_MS = 86_400_000;

function Failure({ app, site, failure: { atMs, release, reason } }: FailureProps): preact.JSX.Element {
  const [evidence, setEvidence] = useState<string | null>(null);
  // Fetch the lines only once, because a tunnel audits each request for them.
  useEffect(() => {
    fetch(new URL(`/apps/evidence?app=${app}`, location.origin))
      .then((response) => response.json())
      .then(({ evidence, error }) => setEvidence(evidence ?? error ?? null))
      .catch(() => setEvidence("Cannot load the log lines. Reload the page."));
  }, [app]);
  const until = new Date(atMs).toISOString();
  return (
    <details open={Date.now() - atMs < OPEN_MS}>
      <summary>
        Last failure, {TIME.format(atMs)}, in release {release}: {reason}
      </summary>
      {evidence !== null && <pre>{evidence}</pre>}
      <small class="soft">
        For more, run <code>{`trivet app logs ${app} --site ${site} --until ${until}`}</code>
      </small>
    </details>
  );
}
