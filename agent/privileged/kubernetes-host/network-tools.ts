import { runTool } from "./run-tool.ts";

/** Runs `ip`, `nft` and `iptables`. */

interface Link {
  readonly ifname: string;
  readonly addr_info: readonly { readonly family: string; readonly local: string }[];
}

export async function findLink(name: string): Promise<Link | undefined> {
  const links: Link[] = JSON.parse(await runTool("ip", ["-json", "address", "show"]));
  return links.find(({ ifname }) => ifname === name);
}

/** Runs all commands, even after one has failed. */
export async function runIp(commands: readonly string[], flags: readonly string[] = []): Promise<void> {
  await runTool("ip", [...flags, "-force", "-batch", "-"], `${commands.join("\n")}\n`);
}

/** Returns an nft chain that masquerades the packets that satisfy the expression `match`, except multicasts. */
export function masquerade(match: string): string {
  return chain("postrouting", [
    "type nat hook postrouting priority srcnat",
    `${match} ip daddr != 224.0.0.0/4 masquerade`,
  ]);
}

/** Returns an nft chain. The first line of a base chain has its type, hook and priority. */
export function chain(name: string, lines: readonly string[]): string {
  return [`chain ${name} {`, ...lines, "}"].join("\n");
}

/** Replaces an nft table atomically, or deletes it if there are no chains. `name` begins with the address family. */
export async function replaceTable(
  name: string,
  chains: readonly string[],
  { isDryRun = false } = {},
): Promise<void> {
  // Create the table first, so that the delete cannot fail.
  const lines = [
    `table ${name}`,
    `delete table ${name}`,
    ...(chains.length > 0 ? [`table ${name} {`, ...chains, "}"] : []),
  ];
  await runTool("nft", [...(isDryRun ? ["--check"] : []), "-f", "-"], `${lines.join("\n")}\n`);
}

/**
 * Adds or removes iptables rules that allow forwarding on `link`. Docker and ufw make iptables drop forwarded packets, and a rule in our
 * nftables table cannot override that. The rules are appended last, so that an operator's own rules take precedence.
 */
export async function setForwarding(link: string, isAllowed: boolean): Promise<void> {
  const present = await runTool("iptables", ["--wait", "--list-rules", "FORWARD"]);
  for (const side of ["-i", "-o"]) {
    const rule = ["FORWARD", side, link, "-j", "ACCEPT"];
    if (present.includes(`-A ${rule.join(" ")}\n`) !== isAllowed)
      await runTool("iptables", ["--wait", isAllowed ? "-A" : "-D", ...rule]);
  }
}
