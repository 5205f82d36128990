import { type CommandGroup, JSON_FLAG } from "../../cli/command.ts";
import { BROKER_FLAGS } from "../../server/fleet/connection-flags.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { FLEET_KEY } from "../fleet/directory/secrets.ts";
import { GRANT_FLAGS, grant, listGrants, revoke } from "../fleet/grants.ts";

export const grantCommand: CommandGroup = {
  name: "grant",
  summary: "manage who has remote access to sites",
  subcommands: [
    {
      name: "create",
      summary: "give a person remote access to sites, or renew it",
      operands: "NAME",
      flags: [...GRANT_FLAGS, JSON_FLAG],
      examples: {
        "trivet grant create ana --key operator.key.pem --role reader --sites 0421,0007":
          "writes ana.grant, which only Ana can use",
        "trivet grant create bo": "renews your own grant, if your name is bo",
      },
      run: (args) => exclusively(() => grant(args)),
    },
    { name: "list", summary: "list who has remote access", flags: [JSON_FLAG], run: listGrants },
    {
      name: "revoke",
      summary: "revoke all grants of a person, and end that person's tunnels",
      operands: "NAME",
      flags: [
        { name: "cascade", doc: "go ahead although the person has made access tokens, which then end too" },
        FLEET_KEY,
        ...BROKER_FLAGS,
      ],
      examples: { "trivet grant revoke ana": "exits with 3 if a site has not confirmed the revocation yet" },
      run: (args) => exclusively(() => revoke(args)),
    },
  ],
};
