import { existsSync } from "node:fs";
import { CNI_DIRECTORIES } from "../../privileged/kubernetes-host/host.ts";
import { findTool } from "../../privileged/kubernetes-host/run-tool.ts";
import { PROGRAMS } from "../../services/kubernetes/box-layout.ts";

/**
 * Simulates a Kubernetes box on this machine. The box has its own network, processes, mounts, host name and cgroups. It also has its own
 * `/run`, `/var/lib` and `/var/log`, so all files have their usual paths. Killing the box's first process simulates a power cut, because
 * the kernel then ends all of the box's pods and mounts.
 */

const DEBIAN_PACKAGES: Readonly<Record<string, string>> = {
  containerd: "containerd",
  runc: "runc",
  catatonit: "catatonit",
  ip: "iproute2",
  nft: "nftables",
  iptables: "iptables",
  unshare: "util-linux",
  arping: "iputils-arping",
};

/** Returns one message per missing prerequisite, with the command that installs it. */
export function missingForBoxes(): readonly string[] {
  if (process.platform !== "linux" || process.getuid?.() !== 0)
    return ["Kubernetes needs root on Linux: run this with sudo --preserve-env=PATH."];
  const packages = [
    ...Object.entries(DEBIAN_PACKAGES).flatMap(([tool, name]) => (findTool(tool) === null ? [name] : [])),
    ...(CNI_DIRECTORIES.some((path) => existsSync(path)) ? [] : ["containernetworking-plugins"]),
  ];
  const programs = [...PROGRAMS, "kubectl"].filter(
    (name) => !["containerd", "addons", "vmagent"].includes(name) && findTool(name) === null,
  );
  const conda = "kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 coredns";
  return [
    ...(packages.length > 0 ? [`Missing packages. Run: apt-get install ${packages.join(" ")}`] : []),
    ...(programs.length > 0
      ? [
          `${programs.join(", ")} not found in PATH. Run: micromamba create -p /opt/kubernetes -c conda-forge ${conda}; export PATH=/opt/kubernetes/bin:$PATH`,
        ]
      : []),
  ];
}

/** Removes the cgroups named `$1` after a box has ended. It retries, because the kernel may still be ending processes. */
const CLEAN_UP = `
for root in $(findmnt -nl -t cgroup,cgroup2 -o TARGET); do
  for try in $(seq 100); do [ ! -d "$root/$1" ] || find "$root/$1" -depth -type d -delete 2>/dev/null && break; sleep 0.1; done
done`;

/** Creates the box's cgroups, named `$1`, moves into them, and makes them the root of a new cgroup namespace. */
const ENTER = `${CLEAN_UP}
cgroup=$1; shift
for root in $(findmnt -nl -t cgroup,cgroup2 -o TARGET); do
  mkdir "$root/$cgroup"
  if [ -f "$root/cgroup.controllers" ]; then
    for each in $(cat "$root/cgroup.controllers"); do echo "+$each" > "$root/cgroup.subtree_control"; done
  elif [ -f "$root/cpuset.mems" ]; then
    for file in cpuset.cpus cpuset.mems; do cat "$root/$file" > "$root/$cgroup/$file"; done
  fi
  echo $$ > "$root/$cgroup/cgroup.procs"
done
exec unshare --cgroup sh -ec "$@"
`;

/** Moves the shell to a child cgroup, because only an empty v2 cgroup can delegate controllers. Then creates the remaining namespaces. */
const DELEGATE = `
cgroup=$1; shift
for root in $(findmnt -nl -t cgroup2 -o TARGET); do
  mkdir "$root/$cgroup/init"
  echo $$ > "$root/$cgroup/init/cgroup.procs"
  for each in $(cat "$root/$cgroup/cgroup.controllers"); do echo "+$each" > "$root/$cgroup/cgroup.subtree_control"; done
done
exec unshare --mount --uts --ipc --pid --fork --kill-child --mount-proc sh -ec "$@"
`;

/**
 * The box's boot script. `$1` is the box's cgroup name, `$2` its directory, `$3` its host name, `$4` the Node executable and `$5` the
 * bundle. `nice` raises the priority of the agent and the fence, in place of the weights of `trivet.slice` on a real box.
 *
 * The script first clears the network state that a real power cut would have erased. Otherwise a dead pod's network namespace could linger,
 * and respond in place of the next pod that gets the same address.
 */
const BOOT = `
cgroup=$1 directory=$2 name=$3 node=$4 trivet=$5; shift 5
hostname "$name"
(set +e; ip link delete trivet0; ip route flush proto 84; nft delete table kube-proxy; ip -4 address flush dynamic; true) 2> /dev/null
for root in $(findmnt -nl -t cgroup,cgroup2 -o TARGET); do mount --bind "$root/$cgroup" "$root"; done
rm -rf "$directory/run"
mkdir -p "$directory/run" "$directory/lib/trivet" "$directory/lib/trivet-images" "$directory/log"
resolver=$(realpath -m /etc/resolv.conf)
grep -v '^nameserver *\\(127\\.\\|::1\\)' /run/systemd/resolve/resolv.conf /etc/resolv.conf -hs > "$directory/run/resolv.conf" || true
mount --bind "$directory/run" /run
for leases in /run/trivet /run/trivet-fence; do mkdir $leases; mount -t tmpfs -o mode=755 leases $leases; done
mount --bind "$directory/log" /var/log
mount --bind "$directory/lib" /var/lib
[ -e "$resolver" ] || install -D /dev/null "$resolver"
mount --bind /run/resolv.conf "$resolver"
mount --make-rshared /
env -u NODE_CHANNEL_FD "$node" "$trivet" kubernetes-host --standalone >> /var/log/kubernetes-host.log 2>&1 &
nice -n -20 bash "$(dirname "$(realpath "$trivet")")/fence.sh" >> /var/log/fence.log 2>&1 &
exec catatonit -- nice -n -15 "$@"
`;

export interface DevBox {
  readonly name: string;
  /** The box's disk. `lib/`, `log/` and `run/` are mounted as `/var/lib`, `/var/log` and `/run`. Leases are kept in a tmpfs. */
  readonly directory: string;
  /** The name of the box's network namespace, which must exist. Its cgroups have the same name. */
  readonly namespace: string;
}

/** Returns a command prefix that boots the box and runs a command in it. The box ends when that command or the parent process ends. */
export function bootCommand({ name, directory, namespace }: DevBox, bundle: string): readonly string[] {
  return [
    "setpriv",
    "--pdeathsig",
    "KILL",
    "nsenter",
    `--net=/run/netns/${namespace}`,
    "sh",
    "-ec",
    ENTER,
    "enter",
    namespace,
    DELEGATE,
    "delegate",
    namespace,
    BOOT,
    "boot",
    namespace,
    directory,
    name,
    process.execPath,
    bundle,
  ];
}

export function cleanUpCommand(namespace: string): readonly string[] {
  return ["sh", "-c", CLEAN_UP, "clean-up", namespace];
}
