import { existsSync, statSync } from "node:fs";
import { UsageError } from "../../cli/command.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { SECRETS } from "../../server/fleet/secret-files.ts";
import { commandLine, run } from "../../server/systemd.ts";

/** The timer runs daily, so that a site that was busy or a machine that was off misses only a day. */
export const PRUNE_ARGUMENTS = ["backup", "prune", "--due"] as const;

/** Has systemd prune from the working directory, as the owner of its keys. Resolves with the unit's name. Rejects with a `UsageError` or a `ProgramError`. */
export async function installPruneTimer(fleet: string): Promise<string> {
  if (!existsSync("/run/systemd/system")) {
    const line = `30 3 * * * cd ${JSON.stringify(process.cwd())} && trivet ${PRUNE_ARGUMENTS.join(" ")} >/dev/null`;
    throw new UsageError(`--install needs systemd. Add this line with crontab -e instead:\n${line}`);
  }
  if (process.getuid?.() !== 0)
    throw new UsageError("--install must run as root. Put sudo before the command");
  await run("restic", "version").catch(() => {
    throw new UsageError("Pruning needs restic. Run: sudo apt install restic");
  });
  const name = `trivet-prune-${fleet}`;
  await replaceFileAt(`/etc/systemd/system/${name}.service`, serviceUnit(fleet), 0o644);
  await replaceFileAt(`/etc/systemd/system/${name}.timer`, timerUnit(fleet), 0o644);
  await run("systemctl", "daemon-reload");
  await run("systemctl", "enable", "--now", `${name}.timer`);
  return name;
}

function serviceUnit(fleet: string): string {
  const { uid, gid } = statSync(SECRETS);
  return `[Unit]
Description=Prunes the backups of the Trivet fleet ${fleet}
Wants=network-online.target
After=network-online.target trivet-web.service trivet-backups.service

[Service]
Type=oneshot
User=${uid}
Group=${gid}
WorkingDirectory=${process.cwd().replaceAll("%", "%%")}
ExecStart=${commandLine(process.execPath, process.argv[1] ?? "", ...PRUNE_ARGUMENTS)}
Environment=TMPDIR=/var/tmp
Nice=10
NoNewPrivileges=yes
`;
}

function timerUnit(fleet: string): string {
  return `[Unit]
Description=Prunes the backups of the Trivet fleet ${fleet} when they are due

[Timer]
OnCalendar=03:00
RandomizedDelaySec=1h
Persistent=yes

[Install]
WantedBy=timers.target
`;
}
