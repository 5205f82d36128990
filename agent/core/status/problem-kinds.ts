/**
 * Worst first. A `critical` problem stops writes. A `warning` needs a person if it lasts, although writes continue. A `notice` reports
 * progress, or a step that can wait, so a site that has only notices is healthy.
 */
export const SEVERITIES = ["critical", "warning", "notice"] as const;
export type Severity = (typeof SEVERITIES)[number];

/**
 * What a problem can keep its node from doing:
 * - `stand in`: take over from a failed node, or send it a snapshot.
 * - `lead`: accept writes as the leader.
 * - `store`: count towards a quorum for new data.
 */
export type Ability = "stand in" | "lead" | "store";

export interface ProblemKind {
  readonly severity: Severity;
  /** What to do, for someone at the box. */
  readonly remedy: string;
  /** What to do at head office, if `remedy` does not work from there. `SITE` stands for the site's id. */
  readonly deskRemedy?: string;
  /**
   * For a problem of one node, the words that follow its name. Other nodes and head office show these instead of the node's own text, whose
   * figures may change every second.
   */
  readonly summary?: string;
  readonly prevents?: readonly Ability[];
}

const DOCTOR = "Run `trivet --site SITE doctor --node NAME`.";
const LOGS = "Read the box's log with `trivet --site SITE logs --node NAME`.";
const FREE_SPACE = {
  remedy: "Free some space. Look for old data in quarantine/ in the data directory.",
  deskRemedy:
    "Delete rows that you no longer need with `trivet --site SITE sql`, or send a box with a larger disk.",
};
const REPAIRS_ITSELF = "The node repairs itself from the others. If this happens again, replace its card.";
const NEW_CARD = "Prepare a new card for the box with `trivet card BOOT-PARTITION --site SITE`.";

/**
 * Every kind of problem, by its id. To add one, add an entry here, and one to docs/troubleshooting.md whose anchor is the id. Scripts rely
 * on the ids, so they never change.
 */
export const PROBLEM_KINDS = {
  // The cluster
  "the-cluster-is-not-ready": {
    severity: "critical",
    remedy: "Switch on all boxes, and wait. If this lasts for minutes, run `trivet doctor`.",
    deskRemedy: "Have all boxes switched on. If this lasts for minutes, run `trivet --site SITE doctor`.",
  },
  "there-is-no-quorum": {
    severity: "critical",
    remedy:
      "Bring the missing voters back. If they are permanently lost, run `trivet recover` on the node whose data you want to keep.",
    deskRemedy:
      "Have the missing boxes' power and cables checked, because they may be working without the one that reports. Only if they are permanently lost, run `trivet --site SITE recover`.",
  },
  "the-cluster-accepts-no-writes": {
    severity: "critical",
    remedy: "Fix the other problems. If there are none, run `trivet doctor` on each box.",
    deskRemedy: "Fix the other problems. If there are none, run `trivet --site SITE doctor`.",
  },
  "a-node-is-unreachable": {
    severity: "warning",
    summary: "is unreachable",
    remedy: "Check the box's power and cable. If it is gone for good, run `trivet node remove NAME`.",
    deskRemedy:
      "Have the box's power and cable checked. If it is gone for good, run `trivet --site SITE node remove NAME`.",
  },
  "too-few-nodes-vote": {
    severity: "warning",
    remedy: "Run `trivet status` on the leader, which says why.",
    deskRemedy: "Run `trivet --site SITE status --node NAME` for the leader, which says why.",
  },
  "a-node-is-catching-up": {
    severity: "warning",
    summary: "is catching up",
    prevents: ["stand in", "lead"],
    remedy: "Wait, and do not restart the node.",
  },
  "a-node-is-stuck": {
    severity: "warning",
    summary: "is stuck",
    prevents: ["stand in", "lead"],
    remedy: "Look for I/O errors on that box with `journalctl -k`.",
    deskRemedy: DOCTOR,
  },
  "a-node-is-slow": {
    severity: "warning",
    remedy: "Check the box's cable, its switch port and its CPU load, and avoid Wi-Fi.",
    deskRemedy: `Have the box's cable and switch port checked. ${DOCTOR}`,
  },
  "a-log-is-full": {
    severity: "warning",
    summary: "cannot append to its log",
    prevents: ["stand in", "lead", "store"],
    remedy: "Run `trivet doctor` on that box, and look for a full or slow disk.",
    deskRemedy: DOCTOR,
  },

  // Joining and keys
  "a-node-has-no-cluster-key": {
    severity: "notice",
    remedy: "Put a cluster key in /etc/credstore/trivet-key and restart the service, or use --key FILE.",
    deskRemedy: NEW_CARD,
  },
  "nodes-use-different-keys": {
    severity: "warning",
    remedy: "Wait a minute for the key to arrive. Then give the box a join token, or switch it off.",
    deskRemedy: `If the box does not belong to the site, have it switched off. ${NEW_CARD}`,
  },
  "there-are-two-clusters": {
    severity: "warning",
    remedy: "Decide which cluster to keep, and give the other boxes a join token from it.",
    deskRemedy: `Decide which cluster to keep, and replace each box of the other one. ${NEW_CARD}`,
  },
  "a-node-was-removed": {
    severity: "critical",
    remedy: "To add the box as a new node, flash its card, or stop its agent and empty its data directory.",
    deskRemedy: NEW_CARD,
  },
  "two-agents-share-an-identity": {
    severity: "warning",
    summary: "shares its identity with another agent",
    prevents: ["stand in", "lead"],
    remedy: "Stop the duplicate, and empty its data directory, including identity.key.",
    deskRemedy: `Have the duplicate switched off. ${NEW_CARD}`,
  },

  // Disks and data
  "a-disk-is-nearly-full": {
    severity: "warning",
    summary: "is low on disk space",
    prevents: ["lead", "store"],
    ...FREE_SPACE,
  },
  "a-disk-is-full": {
    severity: "warning",
    summary: "has a full disk",
    prevents: ["stand in", "lead", "store"],
    ...FREE_SPACE,
  },
  "a-snapshot-does-not-fit": {
    severity: "warning",
    summary: "has too little free space for a snapshot",
    prevents: ["stand in", "lead"],
    ...FREE_SPACE,
  },
  "no-node-can-send-a-snapshot": {
    severity: "warning",
    summary: "has lost its database, and no reachable node can replace it",
    prevents: ["stand in", "lead"],
    remedy:
      "Bring the missing boxes back. If they are permanently lost, run `trivet recover` on another node, which gives up the writes that it lacks.",
    deskRemedy:
      "Have the missing boxes' power and cables checked. Only if they are permanently lost, run `trivet --site SITE recover --node NAME` for another node, which gives up the writes that it lacks.",
  },
  "a-disk-is-failing": {
    severity: "warning",
    summary: "has a failing disk",
    remedy: "Replace the box or its card.",
  },
  "a-disk-is-slow": {
    severity: "warning",
    remedy: "Replace the box's card, or move the data to a faster disk.",
  },
  "data-is-corrupt": {
    severity: "warning",
    summary: "has corrupt data",
    prevents: ["stand in", "lead"],
    remedy: REPAIRS_ITSELF,
  },
  "a-database-page-is-corrupt": {
    severity: "warning",
    summary: "has a corrupt database page",
    // The node votes and serves, but sends no snapshots, so one more failure could leave no intact replica.
    prevents: ["stand in"],
    remedy: REPAIRS_ITSELF,
  },
  "a-replica-has-diverged": {
    severity: "warning",
    summary: "has diverged from the other replicas",
    prevents: ["stand in", "lead"],
    remedy: REPAIRS_ITSELF,
  },
  "a-replica-was-replaced": {
    severity: "notice",
    summary: "had a database that differed from the others, and has replaced it",
    remedy: "Check the rows that were written during the last upgrade. The old database is in quarantine/.",
  },
  "the-replicas-are-not-compared": {
    severity: "notice",
    remedy: "Wait. The boxes compare their rows once they all run the same release.",
  },
  "the-replicas-may-differ": {
    severity: "warning",
    remedy: "Install the same release on all boxes. If they have it, read the leader's log.",
  },
  "a-node-is-rejoining": {
    severity: "warning",
    summary: "is rejoining as a new member",
    prevents: ["stand in"],
    remedy: REPAIRS_ITSELF,
  },
  "logs-conflict": {
    severity: "warning",
    summary: "has a log that conflicts with the leader's",
    prevents: ["stand in", "lead"],
    remedy: "Run `trivet recover` on that node to choose which data to keep.",
    deskRemedy: "Run `trivet --site SITE recover --node NAME` to choose which data to keep.",
  },
  "writes-may-be-missing": {
    severity: "warning",
    remedy:
      "Once that box is back, run `trivet node salvage FILE` on it if it has more writes. If it is dead, add `--from DIR` to read its card. Then run `trivet node dismiss NAME`.",
    deskRemedy:
      "Have the box switched on, or its card sent to you. If it has more writes, run `trivet --site SITE node salvage FILE --node NAME`. Then run `trivet --site SITE node dismiss NAME`.",
  },
  "a-backup-fails": {
    severity: "warning",
    summary: "has no recent backup",
    remedy: "Fix the cause that `trivet status` names on that box. The node tries again by itself.",
    deskRemedy: "Fix the cause that `trivet --site SITE status --node NAME` names.",
  },
  "a-backup-is-overdue": {
    severity: "warning",
    remedy: "Fix the cause. The site tries again by itself, or at once with `trivet backup create`.",
    deskRemedy:
      "Fix the cause. The site tries again by itself, or at once with `trivet --site SITE backup create`.",
  },
  "replaced-data-is-not-saved": {
    severity: "warning",
    summary: "keeps data that a restore has replaced, which is not saved yet",
    remedy: "Unless the restore is still running, run `trivet backup create --replaced FILE`.",
    deskRemedy:
      "Unless the restore is still running, run `trivet --site SITE backup create --replaced FILE`.",
  },
  "nothing-prunes-the-backups": {
    severity: "warning",
    remedy: "At head office, run `sudo trivet backup prune --install` in the fleet's directory.",
    deskRemedy: "Run `trivet backup prune`, and schedule it with `sudo trivet backup prune --install`.",
  },
  "a-restore-is-running": {
    severity: "notice",
    remedy:
      "Wait. To cancel it, restart the agent that was given the command, with `trivet node restart NAME`.",
    deskRemedy:
      "Wait. To cancel it, restart the box that was given the command, with `trivet --site SITE node restart NAME`.",
  },
  "the-etcd-quota-is-exceeded": {
    severity: "warning",
    summary: "has exceeded the etcd quota",
    remedy: "Delete keys and compact, or raise etcd-quota on all nodes.",
  },

  // A box and its network
  "the-agent-does-not-respond": {
    severity: "warning",
    remedy: "Restart the agent, and read its log: `journalctl -u trivet`.",
    deskRemedy: LOGS,
  },
  "the-settings-are-invalid": {
    severity: "warning",
    remedy: "Correct the setting, and restart the agent.",
    deskRemedy: `The box's own settings cannot be changed from here. ${NEW_CARD}`,
  },
  "a-key-file-is-corrupt-or-exposed": {
    severity: "warning",
    remedy: "Restore the file, or replace the box's card.",
    deskRemedy: `If someone may have read a key, run \`trivet --site SITE key rotate\`. ${NEW_CARD}`,
  },
  "a-clock-is-wrong": {
    severity: "warning",
    summary: "has a clock that disagrees with the cluster",
    remedy: "Check time synchronization on every box with `timedatectl`.",
    deskRemedy: "Let the boxes reach a time server on UDP port 123.",
  },
  "a-broker-is-unreachable-or-slow": {
    severity: "warning",
    remedy: "Check that the broker is running, and check the cables, the switch and the firewall.",
  },
  "multicast-is-blocked": {
    severity: "warning",
    remedy:
      "Allow UDP port 5353 to 224.0.0.251 in firewalls and switches, or list the boxes in the `peer` setting.",
  },

  // Kubernetes and failover
  "the-kernel-cannot-run-kubernetes": {
    severity: "warning",
    remedy: "Install a system that can run Kubernetes, or set `kubernetes: off`.",
  },
  "kubernetes-is-not-healthy": {
    severity: "warning",
    remedy: "For details, run `trivet kubectl get nodes,pods -A`.",
    deskRemedy: "For details, run `trivet --site SITE kubectl get nodes,pods -A`.",
  },
  "the-recovery-key-is-not-exported": {
    severity: "notice",
    remedy: "Run `trivet key export --recovery FILE`, and keep the file away from the site.",
    deskRemedy: "Run `trivet --site SITE key export --recovery FILE`, and keep the file safe.",
  },
  "a-volume-is-being-replaced": {
    severity: "warning",
    remedy: "Wait, or fix what the volume is waiting for. See `trivet volume list`.",
    deskRemedy: "Wait, or fix what the volume is waiting for. See `trivet --site SITE volume list`.",
  },
  "a-volume-was-replaced": {
    severity: "notice",
    remedy: "Tell the app's team, since the volume has lost data.",
  },
  "a-volume-is-set-aside": {
    severity: "notice",
    remedy:
      "It may have data that is in no backup. Run `trivet volume use COPY` or `trivet volume remove COPY`.",
    deskRemedy:
      "It may have data that is in no backup. Run `trivet --site SITE volume use COPY` or `trivet --site SITE volume remove COPY`.",
  },
  "a-removed-box-keeps-a-volume": {
    severity: "warning",
    remedy:
      "That copy may have data that is in no backup. Copy what you need from the box, and switch it off.",
    deskRemedy: "That copy may have data that is in no backup. Have the box switched off, and sent to you.",
  },
  "an-add-on-is-disabled": {
    severity: "notice",
    remedy: "Run `trivet addon enable NAME`.",
    deskRemedy: "Run `trivet --site SITE addon enable NAME`.",
  },
  "metrics-are-not-sent": {
    severity: "warning",
    summary: "sends no metrics",
    remedy: "Check the setting `metrics-to` and its receiver. See: journalctl -u trivet-kube@vmagent",
    deskRemedy:
      "Run `trivet --site SITE status --node NAME` for the reason. Check `metrics-to` and its receiver.",
  },
  "kubernetes-versions-differ": {
    severity: "notice",
    remedy: "Install the same version of trivet-kubernetes on all boxes.",
    deskRemedy: "Roll out the newer version of trivet-kubernetes.",
  },
  "pod-traffic-is-not-encrypted": {
    severity: "notice",
    remedy: "Upgrade or remove those boxes, and allow UDP port 6445 between all boxes.",
  },
  "a-box-cannot-encrypt": {
    severity: "warning",
    remedy: "Upgrade the box. It also needs the kernel module wireguard.",
  },
  "a-box-ignores-its-address-range": {
    severity: "notice",
    remedy: "Give the box the same range as the cluster.",
  },
  "failover-does-not-work": {
    severity: "warning",
    remedy: "Check the setting site-address, and run `systemctl status trivet-fence` on each box.",
    deskRemedy: `Check the setting site-address. ${LOGS}`,
  },

  // The stream and devices
  "a-table-is-not-captured": {
    severity: "warning",
    remedy:
      "Create the table with a primary key, or stop capturing it: change the setting `capture`, or run `trivet capture TABLE --off`.",
    deskRemedy:
      "Create the table with a primary key, or stop capturing it: change the setting `capture`, or run `trivet --site SITE capture TABLE --off`.",
  },
  "the-stream-is-filling-up": {
    severity: "warning",
    remedy: "Bring the reader back, or raise stream-limit.",
  },
  "devices-reach-a-limit": {
    severity: "warning",
    remedy: "Look for a device that misbehaves, before you raise the limit.",
  },
  "a-device-uses-a-forbidden-topic": {
    severity: "notice",
    remedy: "If you need these messages, give the device a writer token whose topics include that one.",
  },

  // Documents and updates
  "a-document-is-refused": {
    severity: "warning",
    remedy: "Fix what the reason names, and publish the document again.",
  },
  "a-document-is-partly-ignored": { severity: "warning", remedy: "Correct the name, or update the agent." },
  "a-signing-key-is-revoked": {
    severity: "warning",
    remedy: "Publish the document again with the current key.",
  },
  "a-change-has-failed": {
    severity: "warning",
    remedy: "Publish a corrected version, or go back to the previous one.",
  },
  "a-change-is-incomplete": {
    severity: "warning",
    remedy: "Restart the agents one at a time.",
    deskRemedy:
      "For a setting, run `trivet --site SITE node restart NAME` for each box. For a broker, publish the document there.",
  },
  "a-box-overrides-the-fleet": {
    severity: "notice",
    remedy: "If this is not intended, undo the change on the box.",
    deskRemedy: `If this is not intended, publish a new release, or replace the box's card. ${NEW_CARD}`,
  },
  "an-update-is-running": { severity: "notice", remedy: "Wait for the update to finish." },
  "an-update-is-pending": {
    severity: "notice",
    remedy: "The update continues by itself once its obstacle is gone.",
  },
  "an-update-is-stuck": {
    severity: "warning",
    remedy: "Fix what the reason names. The update then continues by itself.",
  },
  "the-update-channel-has-expired": {
    severity: "warning",
    remedy: "Publish the channel again, and check the box's clock.",
  },
  "an-app-is-unhealthy": {
    severity: "warning",
    remedy: "Fix the cause that the app names, or publish its previous configuration.",
  },
  "an-app-has-not-confirmed": {
    severity: "warning",
    remedy: "Check that the app is running, and that it reports its health after it reads its configuration.",
  },

  // Apps
  "an-app-is-failing": {
    severity: "warning",
    remedy: "Read the app's logs with `trivet app logs APP --since 1h`.",
    deskRemedy:
      "Run `trivet app status APP SITE`, or read the logs with `trivet app logs APP --site SITE --since 1h`.",
  },
  "a-release-has-failed": {
    severity: "warning",
    remedy: "Run `trivet app status APP` at head office. Then deploy a fix, or run `trivet app retry APP`.",
  },
  "a-release-is-waiting": {
    severity: "warning",
    remedy: "Provide what the message names. The site then goes on by itself.",
  },

  // Head office
  "head-office-is-unreachable": {
    severity: "warning",
    remedy: "Check the site's Internet connection and firewall.",
    deskRemedy: "Check the address that you have published. If it is a broker's, run `trivet fleet doctor`.",
  },
  "head-office-is-behind": {
    severity: "warning",
    remedy: "Check that `trivet fleet collect` is running at head office.",
  },
  "head-office-lacks-data": {
    severity: "warning",
    remedy:
      "Fix the cause, and check the site's tables at head office with `trivet fleet verify SITE TABLE`.",
    deskRemedy: "Fix the cause, and check each table with `trivet fleet verify SITE TABLE`.",
  },
  "a-site-does-not-report": { severity: "warning", remedy: "Have the site's power and network checked." },
  "a-site-lacks-a-document": {
    severity: "warning",
    remedy: "The site gets the document when it is online. If it does not, run `trivet fleet doctor`.",
  },
  "a-site-trusts-an-unknown-key": {
    severity: "warning",
    remedy: "Get the newest fleet.json. If that lacks the key too, treat the fleet's key as stolen.",
  },
  "a-site-has-an-unknown-problem": {
    severity: "warning",
    remedy: "Update the program `trivet` at head office, which is older than the site's agent.",
  },
  "the-fleets-broker-fails-a-check": { severity: "warning", remedy: "Correct the broker's configuration." },
} as const satisfies Record<string, ProblemKind>;

export type ProblemId = keyof typeof PROBLEM_KINDS;
/** The kinds that have a `summary`. */
export type SummarizedId = {
  [Id in ProblemId]: (typeof PROBLEM_KINDS)[Id] extends { readonly summary: string } ? Id : never;
}[ProblemId];

export const PROBLEM_IDS = Object.keys(PROBLEM_KINDS) as readonly ProblemId[];
