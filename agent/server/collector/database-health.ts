import type { Context } from "../../platform/async/context.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { BatchRequests } from "./batch-requests.ts";
import type { ServedSite } from "./served-site.ts";
import type { ServedSites } from "./served-sites.ts";
import type { Warnings } from "./warnings.ts";

const CANNOT_WRITE = "Cannot write to the database. The sites keep their messages, and will send them again.";

interface DatabaseHealthOptions extends Pick<Context, "logger"> {
  readonly sites: ServedSites;
  readonly requests: BatchRequests;
  readonly warnings: Warnings;
}

/** Concludes from the outcome of each write whether the database works. */
export class DatabaseHealth {
  /** The reason why the database is unavailable, or null. */
  fault: string | null = null;
  readonly #options: DatabaseHealthOptions;

  constructor(options: DatabaseHealthOptions) {
    this.#options = options;
  }

  /** A database that is full or read-only passes a check, so only a write shows that it works again. */
  onWritten(): void {
    const { requests, warnings, logger } = this.#options;
    if (this.fault === null) return;
    this.fault = null;
    // A nearly full disk takes a small write now and then, and must not make all sites resend their batches every second.
    if (!warnings.allows("back")) return;
    logger.log("info", "The database works again.");
    requests.askAll();
  }

  /** `site` is set if the database has refused only that site's batch. */
  onFailed(reason: unknown, site?: ServedSite): void {
    const { sites, warnings } = this.#options;
    if (site === undefined) {
      this.fault = messageOf(reason);
      // Keep trying to write a report, to find out when the database is back.
      const [first] = sites.byName.values();
      if (first) sites.changed.add(first);
    } else sites.setRefusal(site, `head office cannot store this site's data yet: ${messageOf(reason)}`);
    warnings.warn(`${site?.name} ${messageOf(reason)}`, CANNOT_WRITE, {
      ...(site && { site: site.name }),
      reason,
    });
  }
}
