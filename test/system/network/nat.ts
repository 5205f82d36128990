import { execFile } from "node:child_process";
import { basename } from "node:path";
import { promisify } from "node:util";
import type { VirtualHost } from "./virtual-network.ts";

const run = promisify(execFile);
/** Head office's address once it is behind the router. */
export const OFFICE = "203.0.113.1";

export function inNetwork({ namespace }: VirtualHost, script: string): Promise<{ readonly stdout: string }> {
  return run("nsenter", [`--net=${namespace}`, "sh", "-ec", script]);
}

/** Takes head office off the shop's network, and connects it to the outer side of `router`. */
export async function putBehindNat(office: VirtualHost, router: VirtualHost): Promise<void> {
  await inNetwork(
    office,
    `ip link delete eth0; ip link add wan type veth peer name wan netns ${basename(router.namespace)}; ip address add ${OFFICE}/24 dev wan; ip link set wan up`,
  );
  await inNetwork(
    router,
    `ip address add 203.0.113.2/24 dev wan; ip link set wan up; sysctl -qw net.ipv4.ip_forward=1
    nft 'table ip router { chain out { type nat hook postrouting priority 100; oifname wan masquerade; }; chain pass { type filter hook forward priority 0; iifname wan ct state new drop; }; }'`,
  );
}
