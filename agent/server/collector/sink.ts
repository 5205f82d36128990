import { fdatasyncSync, fstatSync, writeFileSync } from "node:fs";
import { UsageError } from "../../cli/command.ts";
import { STORED } from "../../protocol/link/private-message.ts";
import type { OfficeStore, SiteBatch, Stored } from "../database/office-store.ts";
import type { SiteKeys } from "../database/replace-key.ts";
import { forgetOtherSites, writeReports } from "../database/reports/site-reports.ts";
import type { SiteStatus } from "../fleet/site-status.ts";

const STDOUT = 1;

/** Where the collector stores what it receives. Each method resolves once the data is durable, and is safe to repeat. */
export interface Sink {
  /** See `OfficeStore.store`. Without batches, it only checks the database. */
  writeBatches(batches: readonly SiteBatch[]): Promise<Stored>;
  /** See `OfficeStore.replaceKey`. */
  replaceKey(site: string, keys: SiteKeys): Promise<boolean>;
  /** `all` lists the whole fleet, if other sites are to be forgotten. */
  writeSites(sites: readonly SiteStatus[], all: readonly string[] | null): Promise<void>;
}

export function databaseSink(store: OfficeStore): Sink {
  return {
    writeBatches: (batches) => store.store(batches),
    replaceKey: (site, keys) => store.replaceKey(site, keys),
    writeSites: (sites, all) =>
      store.transaction(async (transaction, now) => {
        if (all !== null) await forgetOtherSites(transaction, all);
        await writeReports(transaction, sites, now);
      }),
  };
}

/**
 * Appends each message as a JSON line to the file that is standard output. Duplicates are possible, because a site resends its messages
 * until it gets a receipt. Throws a `UsageError` if standard output is anything else.
 */
export function linesSink(): Sink {
  const output = fstatSync(STDOUT);
  if (!output.isFile())
    throw new UsageError(
      "--into - must write to a file, as in: --into - >> sales.jsonl. A site forgets what is confirmed, and the reader of a pipe could die before it has stored that",
    );
  // After a failed write, in this run or an earlier one, the file may end in the middle of a line.
  let mayBeTorn = output.size > 0;
  const toLines = ({ site, keys: { keyId }, batch: { timeline, messages } }: SiteBatch) =>
    messages
      .map(
        (message) =>
          `${JSON.stringify({ site, keyId, timeline, ...message, text: message.text ?? undefined })}\n`,
      )
      .join("");
  return {
    async writeBatches(batches) {
      const texts = batches.map(toLines);
      const lines = texts.join("");
      if (lines !== "") {
        const text = mayBeTorn ? `\n${lines}` : lines;
        mayBeTorn = true;
        // `process.stdout` would not sync the file, and reports success if a full disk takes only a part.
        writeFileSync(STDOUT, text);
        fdatasyncSync(STDOUT);
        mayBeTorn = false;
      }
      const outcomes = texts.map(({ length }) => ({ receipt: STORED, ms: 0, bytes: length }));
      return { outcomes, hasGoneBack: false };
    },
    replaceKey: async () => true,
    writeSites: async () => undefined,
  };
}
