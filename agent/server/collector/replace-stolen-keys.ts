import type { ServedSite } from "./served-site.ts";
import type { WriterContext } from "./writer-context.ts";

/** The pause after a failure, and while there is nothing to do. */
const IDLE_MS = 5_000;

/** Has the database deal with what a thief may have sent under a site's stolen keys. It runs in the background, one site at a time. */
export function replaceStolenKeys(context: WriterContext): void {
  const sites = [...context.sites.byName.values()];
  const robbed = sites.filter(({ replacedKeys }) => replacedKeys.some(({ theft }) => theft));
  context.scope.every(IDLE_MS, () => replaceNext(context, robbed), "now");
}

/** Works on the first site's keys for a slice, and takes the site off the list if that is enough. Resolves with the delay until the next. */
async function replaceNext({ sink, health, clock }: WriterContext, robbed: ServedSite[]): Promise<number> {
  const site = robbed.shift();
  if (site === undefined) return IDLE_MS;
  const startMs = clock.nowMs();
  try {
    if (!(await sink.replaceKey(site.name, site.keys))) robbed.push(site);
    // The other sites get at least as much time.
    return clock.nowMs() - startMs;
  } catch (reason) {
    robbed.push(site);
    health.onFailed(reason, site);
    return IDLE_MS;
  }
}
