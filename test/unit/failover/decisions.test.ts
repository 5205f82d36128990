import { t } from "tap";
import { optionalNetworkAddress } from "../../../agent/core/config/setting-kind.ts";
import {
  FailureDetector,
  type Observation,
  type ProbeResult,
  ReconnectGrace,
} from "../../../agent/services/failover/failure-detector.ts";
import type { BoxRecord } from "../../../agent/services/failover/records.ts";
import type { Image } from "../../../agent/services/kubernetes/host-client.ts";
import {
  findKubernetesMode,
  HOST_SOCKET,
  STATE_DIRECTORY,
} from "../../../agent/services/kubernetes/installation.ts";
import { missingImages } from "../../../agent/services/kubernetes/node/image-share.ts";
import { isExclusive, isMovable, type Pod } from "../../../agent/services/kubernetes/node/move-pods.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

const ROUND_MS = 250;
const RECORD: BoxRecord = { leaseMs: 10_000, kubelet: "10.0.0.1", holdsAddress: false, out: null };
const ANNOUNCED = { address: "10.0.0.50", addressState: null, hasLease: true, vote: null, problems: [] };
const HEALTHY: Omit<Observation, "nodeId"> = { agent: "heard", announced: ANNOUNCED, isReady: true };

t.test("FailureDetector marks a silent box depending on how its kubelet's port responds", async (t) => {
  const verdictOn = (agent: Observation["agent"], results: readonly ProbeResult[]) => {
    const detector = new FailureDetector((_, onResult) => results.forEach(onResult));
    const records = new Map([["a", { revision: 7, record: RECORD }]]);
    for (let ms = 0; ms <= 60_000; ms += ROUND_MS) {
      const observation = { ...HEALTHY, nodeId: "a", agent, announced: { ...ANNOUNCED, address: null } };
      const [change] = detector.round(records, () => observation, ROUND_MS);
      if (change) return [ms, change.record?.out?.reason];
    }
    return null;
  };
  t.strictSame(verdictOn("silent", []), [750, "the box is not responding"]);
  t.strictSame(verdictOn("silent", ["accepted"]), [
    5_000,
    "the agent is unreachable and the kubelet is hung",
  ]);
  t.strictSame(verdictOn("silent", ["accepted", "responded"]), [
    30_000,
    "the agent has been unreachable for too long",
  ]);
  for (const agent of ["heard", "late"] as const) t.equal(verdictOn(agent, []), null, agent);
});

t.test(
  "FailureDetector marks a box whose agent comes and goes without a lease, if another one is ready",
  async (t) => {
    const markedAfterMs = (isOtherReady: boolean): number | null => {
      const detector = new FailureDetector((_, onResult) => onResult("responded"));
      const records = new Map(["a", "b"].map((nodeId) => [nodeId, { revision: 7, record: RECORD }]));
      for (let ms = 0; ms <= 60_000; ms += ROUND_MS) {
        const crashing = {
          agent: ms % 5_000 < 3_000 ? "silent" : "heard",
          isReady: false,
          announced: { ...ANNOUNCED, hasLease: false },
        } as const;
        const changes = detector.round(
          records,
          (nodeId) => ({ ...HEALTHY, nodeId, isReady: isOtherReady, ...(nodeId === "a" && crashing) }),
          ROUND_MS,
        );
        if (changes.some(({ record }) => record?.out)) return ms;
      }
      return null;
    };
    t.strictSame([markedAfterMs(true), markedAfterMs(false)], [30_000, null]);
  },
);

t.test(
  "FailureDetector waits for a silent box after a time without a quorum, unless it has led since",
  async (t) => {
    // "a" led before that time, and `firstLeader` right after it. Then "b" leads and runs the detector.
    const markedAfterMs = (leaderlessMs: number, firstLeader: string): number | null => {
      const detector = new FailureDetector(() => undefined);
      const grace = new ReconnectGrace();
      grace.note("a", 900, 0);
      for (const ms of [0, leaderlessMs / 2]) grace.note(null, 900, ms);
      grace.note(firstLeader, 900, leaderlessMs);
      const records = new Map([["a", { revision: 7, record: RECORD }]]);
      for (let ms = 0; ms <= 60_000; ms += ROUND_MS) {
        grace.note("b", 900, leaderlessMs + ms);
        const silent = { ...HEALTHY, nodeId: "a", agent: "silent" } as const;
        const [change] = detector.round(
          records,
          () => silent,
          ROUND_MS,
          (nodeId) => grace.awaits(nodeId, leaderlessMs + ms),
        );
        if (change?.record?.out) return ms;
      }
      return null;
    };
    t.equal(markedAfterMs(2_000, "b"), 750, "that was only an election");
    t.equal(markedAfterMs(4_000, "b"), 10_000);
    t.equal(
      markedAfterMs(4_000, "a"),
      750,
      "only the detecting node was cut off, and its leader dies when it returns",
    );
  },
);

t.test(
  "FailureDetector names one holder of the site address, and forgets boxes that take no part",
  async (t) => {
    const changesOf = (...boxes: readonly Partial<Observation & BoxRecord>[]) => {
      const records = new Map(
        boxes.map((box, nth) => [`${nth}`, { revision: 1, record: { ...RECORD, kubelet: null, ...box } }]),
      );
      const changes = new FailureDetector(() => undefined).round(
        records,
        (nodeId) => ({ ...HEALTHY, nodeId, ...boxes[Number(nodeId)] }),
        ROUND_MS,
      );
      return changes.map(({ nodeId, record }) => `${nodeId} ${record?.holdsAddress ?? "forgotten"}`);
    };
    const holder = { holdsAddress: true };
    t.strictSame(changesOf({}, {}), ["0 true"]);
    t.strictSame(changesOf({}, { ...holder, agent: "late" }), []);
    t.strictSame(changesOf(holder, holder), ["1 false"]);
    const out = { id: 1, reason: "", isSilent: false };
    for (const fault of [
      { agent: "silent" },
      { isReady: false },
      { out },
      { announced: { ...ANNOUNCED, address: null } },
      { announced: { ...ANNOUNCED, addressState: "failed" } },
    ] as const)
      t.strictSame(changesOf({ ...holder, ...fault }, {}), ["0 false", "1 true"], JSON.stringify(fault));
    const failed = { announced: { ...ANNOUNCED, addressState: "failed" } } as const;
    t.strictSame(changesOf(failed, { ...holder, ...failed }), [], "one of them keeps trying");
    t.strictSame(
      changesOf({ isReady: false }, { ...holder, isReady: false }),
      [],
      "no other box is healthier",
    );
    t.strictSame(
      changesOf({ isReady: false, ...holder }, { agent: "late" }),
      [],
      "nor is one that may be dead",
    );
    t.strictSame(
      changesOf(
        holder,
        { announced: null },
        { agent: "silent", announced: null },
        { agent: "silent", announced: null, kubelet: "10.0.0.4" },
      ),
      ["1 forgotten", "2 forgotten"],
    );
  },
);

t.test("which pods move, and which wait for the fence", async (t) => {
  const fateOf = (kind: string | null, wish?: string, tolerations: Pod["spec"]["tolerations"] = []) => {
    const annotations = wish === undefined ? {} : { "trivet/exclusive": wish };
    const ownerReferences = kind === null ? [] : [{ kind, controller: true }];
    const pod = {
      metadata: { name: "", uid: "", resourceVersion: "", annotations, ownerReferences },
      spec: { tolerations, containers: [] },
      status: { phase: "Running" },
    };
    return `${isMovable(pod) ? "moves" : "stays"}${isExclusive(pod) ? ", fenced" : ""}`;
  };
  t.strictSame([fateOf("ReplicaSet"), fateOf("Job"), fateOf("StatefulSet", "false")], Array(3).fill("moves"));
  t.strictSame(
    [fateOf("StatefulSet"), fateOf("Cluster"), fateOf("ReplicaSet", "true"), fateOf("Job", "yes")],
    Array(4).fill("moves, fenced"),
  );
  t.strictSame([fateOf(null), fateOf("DaemonSet"), fateOf("Node")], Array(3).fill("stays"));
  t.equal(fateOf("StatefulSet", undefined, [{ key: "node.kubernetes.io/out-of-service" }]), "stays, fenced");
  const others = [
    { effect: "NoSchedule" },
    { tolerationSeconds: 60 },
    { key: "node.kubernetes.io/unreachable" },
  ];
  t.strictSame([fateOf("Job", undefined, [{}]), fateOf("Job", undefined, others)], ["stays", "moves"]);
});

t.test("missingImages() prefers archives, and never replaces one", async (t) => {
  const image = (digest: string, isArchived: boolean) => ({ name: "till:1", digest, bytes: 1, isArchived });
  const pulled = image("a", false);
  const archived = image("b", true);
  t.strictSame(missingImages([], [pulled], []), [pulled]);
  t.strictSame(missingImages([], [pulled, archived], []), [archived]);
  t.strictSame(missingImages([pulled], [pulled, archived], []), [archived]);
  t.strictSame(missingImages([pulled], [image("c", false)], []), []);
  t.strictSame(missingImages([archived], [image("c", true)], []), []);
  t.strictSame(missingImages([image("b", false)], [image("c", true), archived], []), []);
  const [other, awaited] = ["example.com/not-till:1", "example.com/shop/till:1"].map((name) => ({
    ...pulled,
    name,
  })) as [Image, Image];
  t.strictSame(
    missingImages([], [other, awaited], ["till:1"]),
    [awaited, other],
    "an image that a pod waits for comes first",
  );
});

t.test("findKubernetesMode() looks at the memory once", async (t) => {
  const modeOf = (
    directory: MemoryDirectory,
    mib: number,
    paths = [HOST_SOCKET],
    kubernetes: "auto" | "on" = "auto",
  ) =>
    findKubernetesMode(
      { settings: { kubernetes }, manager: {}, directory },
      { has: (path) => paths.includes(path), availableBytes: () => mib * 2 ** 20 },
    );
  const large = new MemoryDirectory();
  const small = new MemoryDirectory();
  t.equal(await modeOf(large, 100, []), "absent");
  t.equal(await modeOf(large, 1_024), "on");
  const used = [HOST_SOCKET, STATE_DIRECTORY, `${STATE_DIRECTORY}/containerd`];
  t.equal(await modeOf(large, 100, used), "on", "Kubernetes has taken the memory");
  t.equal(await modeOf(new MemoryDirectory(), 100, used.slice(0, 2)), "small", "an empty mount point");
  t.equal(await modeOf(small, 1_023), "small");
  t.equal(await modeOf(small, 2_000), "small");
  t.equal(await modeOf(small, 100, [HOST_SOCKET], "on"), "on");
});

t.test("site-address takes a host's address with its network", async (t) => {
  t.strictSame(optionalNetworkAddress.parse("192.168.0.255/23"), { address: "192.168.0.255", prefix: 23 });
  t.equal(optionalNetworkAddress.parse("off"), null);
  for (const wrong of [
    "192.168.1.50",
    "192.168.1.0/24",
    "192.168.1.255/24",
    "192.168.1.5/32",
    "shop/24",
    "fe80::1/24",
    24,
  ])
    t.equal(optionalNetworkAddress.parse(wrong), undefined, `${wrong}`);
});
