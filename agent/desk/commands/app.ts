import type { CommandGroup } from "../../cli/command.ts";
import { appLogsCommand } from "../../cli/commands/logs.ts";
import { BROKER_FLAGS, REGISTRY_LOGIN_FLAG } from "../../server/fleet/connection-flags.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { bump, deploy, NAMESPACE_FLAG, remove, rollBack, SITES_FLAG, TIMEOUT } from "../apps/deploy.ts";
import { KEY_FLAGS, key, LIMIT_FLAGS, sealSecret } from "../apps/keys.ts";
import { KEY_FLAG } from "../apps/shipper.ts";
import { history, list, status, WATCH_FLAG } from "../apps/show.ts";
import { SOURCE_FLAGS } from "../apps/source.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";
import { DEADLINE } from "../fleet/rollout/rollout-run.ts";
import { RUN_FLAGS, SKIP, STEP_FLAGS } from "./rollout.ts";

export const COMMON_FLAGS = [KEY_FLAG, REGISTRY_LOGIN_FLAG, ...BROKER_FLAGS];
export const CHANGE_FLAGS = [SITES_FLAG, DEADLINE, ...COMMON_FLAGS];

export const appCommand: CommandGroup = {
  name: "app",
  summary: "deploy, watch and roll back the apps that run in the sites' Kubernetes",
  subcommands: [
    {
      name: "deploy",
      summary:
        "make a release of a Helm chart, a kustomization or YAML files, copy its images, and roll it out",
      operands: "PATH...",
      flags: [
        {
          name: "name",
          placeholder: "APP",
          doc: "the app's name (default: that of the chart, directory or file)",
        },
        NAMESPACE_FLAG,
        ...SOURCE_FLAGS,
        {
          name: "arch",
          placeholder: "ARCHITECTURES",
          doc: "copy the images for these (default: those of the fleet's boxes)",
        },
        { name: "dry-run", doc: "only show what would change, and how many bytes a site would fetch" },
        TIMEOUT,
        SITES_FLAG,
        ...STEP_FLAGS,
        ...RUN_FLAGS,
        SKIP,
        ...COMMON_FLAGS,
      ],
      examples: {
        "trivet app deploy ./till --pilots 0007":
          "updates site 0007 first, and stops if the till fails there",
        "trivet app deploy till.yaml till.tar": "takes the image from an archive instead of a registry",
      },
      run: deploy,
    },
    {
      name: "status",
      summary: "show an app's problems, releases and rollout across the fleet",
      operands: "APP [SITE]",
      flags: [WATCH_FLAG, ...COMMON_FLAGS],
      examples: {
        "trivet app status till 0421": "also shows the events and the last log lines at that site",
      },
      run: status,
    },
    appLogsCommand,
    {
      name: "list",
      summary: "list the apps and their teams' keys",
      flags: COMMON_FLAGS,
      examples: { "trivet app list": "shows each app's release, and at how many sites it is ready" },
      run: (args) => list(args, "apps"),
    },
    {
      name: "history",
      summary: "list an app's releases",
      operands: "APP",
      flags: COMMON_FLAGS,
      examples: { "trivet app history till": "shows the numbers that trivet app rollback takes" },
      run: history,
    },
    {
      name: "rollback",
      summary: "return to an earlier release, without undoing a migration",
      operands: "APP [RELEASE]",
      flags: CHANGE_FLAGS,
      examples: {
        "trivet app rollback till": "returns all sites to the release before this one",
        "trivet app rollback till 3 --sites 0421": "returns one site to release 3, until the next deploy",
      },
      run: rollBack,
    },
    {
      name: "restart",
      summary: "replace an app's pods",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: { "trivet app restart till --sites 0421": "works like kubectl rollout restart" },
      run: bump("restart"),
    },
    {
      name: "retry",
      summary: "try a release again at the sites where it has failed",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: { "trivet app retry till --sites 0421": "also creates a lost volume again, empty" },
      run: bump("attempt"),
    },
    {
      name: "remove",
      summary: "delete an app's objects, but not its volumes",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: {
        "trivet app remove till": "keeps its history, so trivet app rollback till 3 brings it back",
      },
      run: remove,
    },
    {
      name: "seal",
      summary: "encrypt a secret from standard input for all sites of an app, also later ones",
      operands: "APP",
      flags: [{ name: "for-site", placeholder: "SITE", doc: "let only this site read it" }, ...COMMON_FLAGS],
      examples: {
        "trivet app seal till <password.txt": "prints a placeholder to put into a manifest or a values file",
      },
      run: sealSecret,
    },
    {
      name: "key",
      summary: "make or revoke a key with which a team deploys one app, and nothing else",
      operands: "APP",
      flags: [
        ...KEY_FLAGS,
        ...LIMIT_FLAGS,
        NAMESPACE_FLAG,
        artifactKeyFlag(),
        REGISTRY_LOGIN_FLAG,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet app key till --role writer": "writes till-team.key",
        "trivet app key till --revoke": "the release that is running stays",
      },
      run: (args) => exclusively(() => key(args)),
    },
  ],
};
