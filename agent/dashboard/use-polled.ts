import { useEffect, useState } from "preact/hooks";

const POLL_MS = 5_000;
const TIMEOUT_MS = 30_000;
/** A change of the path waits this long, so that typing a search sends one request. */
const SETTLE_MS = 150;

/** Fetches JSON again and again while the page is visible. If that fails, `value` stays as it was, and `fault` has the reason, which may name the `server`. */
export function usePolled<T>(
  path: string,
  server: string,
): { readonly value: T | null; readonly fault: string | null } {
  const [state, setState] = useState<{ value: T | null; fault: string | null }>({ value: null, fault: null });
  useEffect(() => {
    const controller = new AbortController();
    const load = async (): Promise<void> => {
      try {
        const signal = AbortSignal.any([controller.signal, AbortSignal.timeout(TIMEOUT_MS)]);
        // A relative path would inherit a login from the page's URL, which `fetch` refuses.
        const response = await fetch(new URL(path, `${location.origin}${location.pathname}`), { signal });
        if (response.ok) setState({ value: await response.json(), fault: null });
        else {
          const fault = await response.text();
          setState(({ value }) => ({ value, fault }));
        }
      } catch {
        if (controller.signal.aborted) return;
        setState(({ value }) => ({ value, fault: `${server} is not responding.` }));
      }
    };
    const poll = async (): Promise<void> => {
      // A site's page may cross a metered link.
      if (!document.hidden) await load();
      if (!controller.signal.aborted) timer = window.setTimeout(poll, POLL_MS);
    };
    let timer = window.setTimeout(poll, state.value === null ? 0 : SETTLE_MS);
    return () => {
      controller.abort();
      window.clearTimeout(timer);
    };
  }, [path]);
  return state;
}
