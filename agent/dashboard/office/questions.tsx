import type { Cause, FleetView } from "../../server/database/reports/views.ts";
import type { AppView } from "../../server/fleet/app-view.ts";
import type { RolloutView } from "../../server/fleet/rollout-view.ts";
import { WithCode } from "../problem-list.tsx";
import { formatCount, formatSites } from "./format.ts";
import { Shares } from "./shares.tsx";

/** The three questions that the page answers first: what needs me, how is the rollout going, and what runs where. */

const RELEASES_MAX = 4;

interface CausesProps {
  readonly view: FleetView;
  readonly onSearch: (search: string) => void;
}

export function Causes({ view: { causes, otherCauses }, onSearch }: CausesProps): preact.JSX.Element | null {
  if (causes[0] === undefined) return null;
  return (
    <section class={`wide problems attention ${causes[0].severity}`} aria-labelledby="causes">
      <h2 id="causes">Needs attention</h2>
      <ul>{causes.map((cause) => drawCause(cause, onSearch))}</ul>
      {otherCauses > 0 && <p class="soft note">{formatCount(otherCauses)} rarer causes are not shown.</p>}
    </section>
  );
}

function drawCause(cause: Cause, onSearch: CausesProps["onSearch"]): preact.JSX.Element {
  const { severity, title, example, remedy, count, sites, search } = cause;
  return (
    <li key={search} class="row">
      <strong class={severity === "critical" ? "bad" : "fair"}>{formatSites(count)}</strong>
      <div>
        {title}
        <small>
          At <SiteLinks sites={sites} />
          {count > sites.length && (
            <>
              {" and "}
              <button type="button" class="link" onClick={() => onSearch(search)}>
                {formatCount(count - sites.length)} more
              </button>
            </>
          )}
          . {example && `At ${sites[0]}: ${example}`}
        </small>
        <small class="soft">
          <WithCode text={remedy} />
        </small>
      </div>
    </li>
  );
}

export function Rollout({ rollout }: { readonly rollout: RolloutView }): preact.JSX.Element {
  const { title, isUndone, steps } = rollout;
  const heading = `${title}: ${isUndone ? "the rollout was undone" : "rolling out"}`;
  return (
    <section class="wide" aria-label={heading}>
      <h2 class={isUndone ? "bad" : ""}>{heading}</h2>
      <ol>
        {steps.map(({ label, isCurrent, stages, failed }) => (
          <li key={label} class="row" aria-current={isCurrent && "step"}>
            <span class="wraps">{label}</span>
            <div>
              {stages.length > 0 ? <Shares counts={stages} /> : <span class="soft">adds no site</span>}
              {failed.length > 0 && (
                <small>
                  Failed at <SiteLinks sites={failed} />
                </small>
              )}
            </div>
          </li>
        ))}
      </ol>
    </section>
  );
}

export function Apps({ apps }: Pick<FleetView, "apps">): preact.JSX.Element | null {
  if (apps.length === 0) return null;
  return (
    <section class="wide" aria-labelledby="apps">
      <h2 id="apps">Apps</h2>
      <ul>{apps.map(drawApp)}</ul>
    </section>
  );
}

function drawApp({ app, releases, unhealthy }: AppView): preact.JSX.Element {
  const older = releases.slice(RELEASES_MAX).reduce((sum, [, sites]) => sum + sites, 0);
  const counts = [
    ...releases.slice(0, RELEASES_MAX).map(([release, sites]) => [`on release ${release}`, sites] as const),
    ...(older > 0 ? [["on older releases", older] as const] : []),
  ];
  return (
    <li key={app} class="row">
      <div>
        <strong class="wraps">{app}</strong>
        {counts.length > 0 && (
          <small class={unhealthy > 0 ? "bad" : "good"}>
            {unhealthy > 0 ? `unhealthy at ${formatSites(unhealthy)}` : "healthy"}
          </small>
        )}
      </div>
      {counts.length > 0 ? (
        <Shares counts={counts} toneAt={(_word, nth) => `release-${nth}`} />
      ) : (
        <span class="soft">runs at no site yet</span>
      )}
    </li>
  );
}

function SiteLinks({ sites }: { readonly sites: readonly string[] }): preact.JSX.Element {
  return (
    <>
      {sites.map((site, nth) => (
        <span key={site}>
          {nth > 0 && ", "}
          <a href={`#${site}`}>{site}</a>
        </span>
      ))}
    </>
  );
}
