import { type Command, JSON_FLAG } from "../../cli/command.ts";
import { LOGIN_FLAGS } from "../../server/fleet/connection-flags.ts";
import { NETWORK_FLAGS } from "../card/network.ts";
import { PACKAGE_FLAGS } from "../card/packages.ts";
import { prepareCard } from "../card/prepare-card.ts";
import { boxesFlag, DEFAULT_BOXES } from "../fleet/site-size.ts";

export const cardCommand: Command = {
  name: "card",
  summary: "prepare a freshly flashed card, so that its box sets itself up at the first boot",
  operands: "BOOT-PARTITION",
  flags: [
    {
      name: "site",
      placeholder: "SITE",
      doc: "the site that the box is for; run the command in the fleet's directory",
    },
    {
      name: "key",
      placeholder: "FILE",
      doc: "instead of --site, for a cluster without a fleet: its cluster key",
    },
    { name: "name", placeholder: "NAME", doc: "the name of the box (default: generated)" },
    boxesFlag(
      `how many new boxes must meet before this one creates a cluster (default: the site's size, or ${DEFAULT_BOXES} with --key)`,
    ),
    {
      name: "ssh-key",
      placeholder: "FILE",
      isList: true,
      doc: "public keys that can log in as root; repeatable, or `none` (default ~/.ssh/id_*.pub)",
    },
    ...NETWORK_FLAGS,
    ...PACKAGE_FLAGS,
    ...LOGIN_FLAGS,
    JSON_FLAG,
  ],
  examples: {
    "trivet card /media/bootfs --site 0421": "run this for each of the site's cards",
    "trivet card /media/bootfs --site 0421 --wifi Shop --country AT": "asks for the Wi-Fi password",
    "trivet card /media/bootfs --site 0421 --address 192.168.1.21/24 --gateway 192.168.1.1":
      "gives the box a static address",
  },
  run: prepareCard,
};
