import { useEffect, useState } from "preact/hooks";
import type { Overview as CoreOverview } from "../core/api/observer.ts";
import type { ServiceReports } from "../services/reports.ts";

const POLL_MS = 1_000;
const TIMEOUT_MS = 5_000;

/** The response of `/overview`. */
export type Overview = CoreOverview & ServiceReports;

interface View {
  /** The last response, or null before the first. */
  readonly overview: Overview | null;
  /** The reason why the last request failed, or null if it succeeded. */
  readonly fault: string | null;
}

/** Polls this node once a second while the page is visible. If the node does not respond, switches to another node or keeps retrying. */
export function useOverview(): View {
  const [view, setView] = useState<View>({ overview: null, fault: null });
  useEffect(() => {
    let timer = 0;
    let isUnmounted = false;
    let last: Overview | null = null;
    const poll = async (): Promise<void> => {
      if (!document.hidden) {
        try {
          last = await fetchOverview();
          setView({ overview: last, fault: null });
        } catch (error) {
          const fault = String(error instanceof Error ? error.message : error);
          setView((before) => ({ ...before, fault }));
          if (last !== null) await failOver(last);
        }
      }
      if (!isUnmounted) timer = window.setTimeout(poll, POLL_MS);
    };
    void poll();
    return () => {
      isUnmounted = true;
      window.clearTimeout(timer);
    };
  }, []);
  return view;
}

/**
 * Opens the dashboard of another live node of this cluster on the same machine, if there is one. The SQL box keeps its text, but nothing is
 * resent. A page that was loaded over the network does not switch: another box would ask for the token again, and the site address
 * fails over by itself.
 */
async function failOver({ status, localApis }: Overview): Promise<void> {
  if (location.protocol !== "http:") return;
  const probe = async (api: string): Promise<string> => {
    // The fetch fails if the node belongs to another cluster.
    await fetch(`${api}/livez?cluster=${status.cluster.id}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return api;
  };
  const others = localApis.filter((api) => api !== status.node.api && api !== location.origin);
  const api = await Promise.any(others.map(probe)).catch(() => null);
  const sql = document.querySelector("textarea")?.value ?? "";
  if (api !== null) location.replace(`${api}/#${new URLSearchParams({ sql })}`);
}

async function fetchOverview(): Promise<Overview> {
  const response = await fetch("/overview", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);
  return response.json();
}
