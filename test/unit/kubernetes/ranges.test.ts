import { randomBytes } from "node:crypto";
import { t } from "tap";
import { DEFAULT_RANGES, isPodRange, isServiceRange } from "../../../agent/core/config/address-range.ts";
import { describeProblem } from "../../../agent/core/status/problems.ts";
import { deriveSecret } from "../../../agent/protocol/kubernetes/authority.ts";
import {
  apiServiceAddressOf,
  bridgeAddressOf,
  dnsServiceAddressOf,
  podNetworkOf,
} from "../../../agent/services/kubernetes/box-layout.ts";
import { findIgnoredRanges, findOverlaps } from "../../../agent/services/kubernetes/node/ranges.ts";
import { EMPTY_ROSTER, withAuthority, withRanges } from "../../../agent/services/kubernetes/node/roster.ts";

const OTHER = { pods: "172.20.0.0/16", services: "192.168.100.0/24" };
const STARTED = withAuthority(EMPTY_ROSTER, deriveSecret(randomBytes(32)), []);

t.test(
  "isPodRange() and isServiceRange() accept only whole, private ranges of a size that fits",
  async (t) => {
    const both = ["10.0.0.0/16", "172.31.0.0/16", "192.168.0.0/16", "100.127.0.0/16"];
    const onlyServices = ["10.96.0.0/12", "172.16.0.0/12", "10.43.128.0/17", "192.168.255.0/24"];
    const neither = [
      "10.42.0.1/16",
      "10.42.1.0/16",
      "10.100.0.0/12",
      "10.0.0.0/8",
      "10.0.0.0/11",
      "10.43.0.0/25",
      "192.160.0.0/12",
      "8.8.0.0/16",
      "127.0.0.0/16",
      "169.254.0.0/16",
      "172.32.0.0/16",
      "224.0.0.0/16",
      "",
      "10.42.0.0",
      "10.42/16",
      "010.42.0.0/16",
      "10.42.0.0/16/16",
      "fd00::/16",
      "10.42.0.0/16,10.44.0.0/16",
    ];
    const all = [...both, ...onlyServices, ...neither];
    t.strictSame(all.filter(isPodRange), both);
    t.strictSame(all.filter(isServiceRange), [...both, ...onlyServices]);
  },
);

t.test("the addresses of a box and of the fixed Services follow the ranges", async (t) => {
  t.equal(podNetworkOf(OTHER, 10), "172.20.10.0/24");
  t.equal(bridgeAddressOf(OTHER, 10), "172.20.10.1");
  t.equal(apiServiceAddressOf(OTHER), "192.168.100.1");
  t.equal(dnsServiceAddressOf(OTHER), "192.168.100.10");
});

t.test("withRanges() changes the ranges only until Kubernetes has started", async (t) => {
  t.strictSame(withRanges(EMPTY_ROSTER, OTHER).ranges, OTHER);
  t.equal(withRanges(STARTED, OTHER), STARTED);
});

t.test("findOverlaps() names the way out that is still open", async (t) => {
  const links = [
    { name: "eth0", via: "10.43.255.7" },
    { name: "wlan0", via: "10.44.0.0" },
  ];
  const found = "Interface eth0 has an address in 10.43.0.0/16, which is reserved for Kubernetes.";
  t.strictSame(
    findOverlaps(EMPTY_ROSTER, DEFAULT_RANGES, links).map(({ text }) => text),
    [`${found} Set kubernetes-service-cidr to a free range, and restart the agent.`],
  );
  t.strictSame(
    findOverlaps(EMPTY_ROSTER, OTHER, links).map(({ text }) => text),
    [],
  );
  t.strictSame(
    findOverlaps(STARTED, OTHER, links).map(({ text }) => text),
    [`${found} Use a different range for that network.`],
  );
});

t.test("findIgnoredRanges() reports a setting that differs from the cluster's range", async (t) => {
  t.strictSame(findIgnoredRanges(EMPTY_ROSTER, OTHER).map(describeProblem), []);
  t.strictSame(findIgnoredRanges(STARTED, { ...DEFAULT_RANGES, pods: OTHER.pods }).map(describeProblem), [
    "This box ignores its range 172.20.0.0/16, because the cluster's cannot change. Set `kubernetes-cluster-cidr: 10.42.0.0/16` on this box.",
  ]);
});
