import { formatBackups } from "../../cli/backup-jobs.ts";
import {
  type Command,
  type CommandGroup,
  EXIT_CODE,
  JSON_FLAG,
  type ParsedArguments,
  printLines,
  printNote,
  printResult,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { BOX_COMMANDS } from "../../cli/commands/backup.ts";
import { count } from "../../platform/text/count.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { knownFleet, knownSite } from "../../server/fleet/fleet-file.ts";
import type { StoredBackups } from "../backups/stored-backups.ts";

/** The subcommands of `trivet backup` that run in the fleet's directory. They need restic, but no answer from a site. */
const DESK_COMMANDS: readonly Command[] = [
  {
    name: "check",
    summary: "at head office: read and verify the backups of these sites, or of all",
    operands: "[SITE...]",
    flags: [JSON_FLAG],
    examples: {
      "trivet backup check 0421": "exits with 1 if any data is damaged, or a restore would refuse it",
    },
    run: (args) =>
      forEachSite(args, async (site) => {
        const backups = await site.check();
        return [{ backups }, backups === 0 ? "no backups" : `${count(backups, "backup")}, no damage`];
      }),
  },
  {
    name: "prune",
    summary: "at head office: verify the backups of these sites, or of all, and remove the expired ones",
    operands: "[SITE...]",
    flags: [
      { name: "due", doc: "skip the sites that were pruned in the last two days" },
      { name: "install", doc: "as root: have systemd run this daily, with --due, as the owner of the keys" },
      JSON_FLAG,
    ],
    examples: {
      "trivet backup prune": "frees space in every site's quota",
      "sudo trivet backup prune --install": "schedules that, if the fleet's server is another machine",
    },
    run: (args) =>
      args.has("install")
        ? schedulePruning(args)
        : forEachSite(args, async (site) => {
            if (args.has("due") && !(await site.isPruningDue())) return [{ isSkipped: true }, "not due"];
            const { removed, kept } = await site.prune();
            return [{ removed, kept }, `removed ${count(removed, "backup")}, kept ${kept}`];
          }),
  },
];

/** `trivet backup`: the subcommands of a box, and those of head office. */
export const backupCommand: TopLevel<CommandGroup> = {
  name: "backup",
  subcommands: [
    ...BOX_COMMANDS.map((each) => (each.name === "list" ? { ...each, runWithoutSite: list } : each)),
    ...DESK_COMMANDS,
  ],
};

async function schedulePruning(args: ParsedArguments): Promise<number> {
  if (args.operands.length > 0) throw new UsageError("--install prunes all sites, so name none");
  const { installPruneTimer } = await import("../backups/prune-timer.ts");
  const unit = await installPruneTimer(knownFleet().fleet);
  printResult(
    args,
    { unit },
    `Old backups are pruned every night. To read the log, run: sudo journalctl -u ${unit}`,
  );
  return EXIT_CODE.done;
}

async function list(args: ParsedArguments, site: string): Promise<void> {
  const { StoredBackups } = await import("../backups/stored-backups.ts");
  printNote("Reading its backups without it.");
  const backups = await StoredBackups.with(knownFleet(), site, (found) => found.list());
  printResult(args, { backups }, formatBackups(backups));
}

/** A site that fails gets a line on stderr, and makes the exit code 1. It does not keep the others from their turn. */
async function forEachSite(
  args: ParsedArguments,
  work: (site: StoredBackups) => Promise<readonly [result: object, text: string]>,
): Promise<number> {
  const { StoredBackups } = await import("../backups/stored-backups.ts");
  const fleet = knownFleet();
  const named = args.operands.map((site) => knownSite(fleet, site));
  const results: object[] = [];
  for (const site of named.length > 0 ? named : Object.keys(fleet.sites).sort()) {
    try {
      const [result, text] = await StoredBackups.with(fleet, site, work);
      results.push({ site, ...result });
      if (!args.has("json")) printLines(`${site}: ${text}`);
    } catch (error) {
      results.push({ site, error: messageOf(error) });
      printNote(`trivet: ${site}: ${messageOf(error)}`);
    }
  }
  if (args.has("json")) printResult(args, results, []);
  return results.some((result) => "error" in result) ? EXIT_CODE.failed : EXIT_CODE.done;
}
