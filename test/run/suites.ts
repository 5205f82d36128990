/** The suites of `npm test -- SUITE`. A test file is named by its path in `test/`, without `.test.ts`: `cluster/life`. */

export interface Suite {
  readonly about: string;
  /** Shell commands that run in the project's root before the tests. The tests are compiled already. */
  readonly prepare: readonly string[];
  readonly includes: (file: string) => boolean;
  /** A variable that the caller has set keeps its value. */
  readonly env?: Readonly<Record<string, string>>;
  /** How many files run at the same time. */
  readonly jobs: number;
  /** The limit for each file, unless the file sets its own with `t.setTimeout()`. */
  readonly timeoutSeconds: number;
  /** The files of each of these folders run in one process. */
  readonly sharedFolders?: readonly string[];
}

/** Most files in these folders start agents, so they belong to the second suite. */
const SLOW_FOLDERS = [
  "arm",
  "cluster",
  "data",
  "etcd",
  "fleet",
  "hostile",
  "hosts",
  "image",
  "network",
  "update",
  "wine",
];
/** Each of these files keeps a core busy for ten seconds or more, so it belongs to the second suite too. */
export const SLOW_FILES = [
  "cli/command-line",
  "cli/demo",
  "cli/dev",
  "cli/fail-over",
  "failover/site-address",
  "membership/open-storage",
  "replica/dry-run",
  "replica/failing-store",
  "replica/forwarded-writes",
  "replica/kv",
  "replica/replica-members",
  "replica/replica-snapshot",
  "replica/sql-scripts",
  "run/run-files",
  "store/capture",
  "store/damage",
  "store/determinism",
  "store/determinism-property",
  "store/dry-run",
  "store/install-kill",
  "store/kv",
  "store/objects",
  "store/page-guard",
  "store/recovery",
  "store/sessions",
  "store/silent-damage",
  "store/snapshot",
  "store/stall-timer",
  "store/whole-database",
];
/** These files start before all others, so that no suite ends with one of them running alone. */
export const LONGEST_FILES = ["cluster/life", "sim/sim", "store/kv", "store/whole-database"];

const BUILD = "npm run --silent build -- --quiet";
const DEB = "npm run --silent deb";
const LONG = { TRIVET_LONG_TESTS: "1" };
const KUBERNETES = { TRIVET_TEST_KUBERNETES: "1", ...LONG };

export function inFolder(...folders: readonly string[]): (file: string) => boolean {
  return (file) => folders.some((folder) => file.startsWith(`${folder}/`));
}

function isQuick(file: string): boolean {
  return file === "cluster/life" || !(inFolder(...SLOW_FOLDERS)(file) || SLOW_FILES.includes(file));
}

/** The first suite is the default. */
export const SUITES: Readonly<Record<string, Suite>> = {
  first: {
    about: "types, lint, unit tests, some simulator seeds, and the life cycle of one real cluster",
    prepare: ["npm run --silent check", BUILD],
    includes: isQuick,
    jobs: 3,
    timeoutSeconds: 300,
    // Starting a process costs as much as many tests, and these tests leave no state behind.
    sharedFolders: ["bus", "config", "linearizability", "log", "placement", "raft", "security"],
  },
  second: {
    about: "all other files: real clusters under partitions, corruption and attacks",
    prepare: [BUILD],
    includes: (file) => !isQuick(file),
    // Most of these files wait more than they compute.
    jobs: 4,
    timeoutSeconds: 600,
  },
  long: {
    about: "the long form of all tests",
    prepare: [BUILD],
    includes: () => true,
    env: LONG,
    jobs: 3,
    timeoutSeconds: 3_600,
  },
  etcd: {
    about: "the long form of the etcd API tests",
    prepare: [BUILD],
    includes: inFolder("etcd"),
    env: LONG,
    jobs: 2,
    timeoutSeconds: 3_600,
  },
  data: {
    about: "the long form of the tests of MQTT for devices, head office and off-site backups",
    prepare: [BUILD],
    includes: inFolder("data"),
    env: LONG,
    jobs: 2,
    timeoutSeconds: 3_600,
  },
  network: {
    about: "real packet loss and cut links, five rounds",
    prepare: [BUILD],
    includes: inFolder("network"),
    env: { TRIVET_NETWORK_ROUNDS: "5", ...LONG },
    jobs: 3,
    timeoutSeconds: 3_600,
  },
  kubernetes: {
    about: "real Kubernetes with pods",
    prepare: [DEB],
    includes: inFolder("kubernetes"),
    env: KUBERNETES,
    jobs: 1,
    timeoutSeconds: 3_600,
  },
  failover: {
    about: "partitions, partial failures and upgrades of boxes with Kubernetes",
    prepare: [BUILD],
    includes: inFolder("failover"),
    env: KUBERNETES,
    jobs: 1,
    timeoutSeconds: 3_600,
  },
  hosts: {
    about: "systemd hosts that lose power and network",
    // `npm run tarball` would build again, which deletes the Debian package.
    prepare: [DEB, `node systemd/make-tarball.mjs --arch ${process.arch}`],
    includes: inFolder("hosts"),
    env: { TRIVET_HOSTS: "3" },
    jobs: 1,
    timeoutSeconds: 3_600,
  },
  updates: {
    about: "updates of agents and Kubernetes, on loopback and on systemd hosts",
    prepare: [DEB],
    includes: inFolder("update"),
    env: { TRIVET_HOSTS: "3", ...KUBERNETES },
    jobs: 1,
    timeoutSeconds: 3_600,
  },
  arm: {
    about: "the tarballs on emulated ARM machines",
    prepare: ["npm run --silent tarball -- --arch arm64 --arch armv7l"],
    includes: inFolder("arm"),
    env: { TRIVET_ARM: "1" },
    jobs: 1,
    timeoutSeconds: 1_800,
  },
  image: {
    about: "boots the disk image that `npm run image` has built",
    // A build would delete the image.
    prepare: [],
    includes: inFolder("image"),
    env: { TRIVET_IMAGE: "1" },
    jobs: 1,
    timeoutSeconds: 14_400,
  },
  wine: {
    about: "the demo on Node for Windows",
    prepare: [BUILD],
    includes: inFolder("wine"),
    env: { TRIVET_WINE: "1" },
    jobs: 1,
    timeoutSeconds: 900,
  },
  planner: {
    about: "the planner's properties, with 100,000 cases",
    prepare: [],
    includes: (file) => file.startsWith("placement/plan"),
    env: { TRIVET_PLANNER_RUNS: "100000" },
    jobs: 3,
    timeoutSeconds: 7_200,
  },
  cuts: {
    about: "starts an agent on a log that is truncated at every byte",
    prepare: [BUILD],
    includes: (file) => file === "cluster/startup",
    env: { TRIVET_EVERY_CUT: "1" },
    jobs: 1,
    timeoutSeconds: 1_800,
  },
};
