import { callAgent } from "../../cli/api-client.ts";
import { API_FLAG } from "../../cli/api-flags.ts";
import {
  type CommandGroup,
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
} from "../../cli/command.ts";
import { YES_FLAG } from "../../cli/confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../../cli/operator-keys.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { printable } from "../../platform/text.ts";
import { idOfKey } from "../../services/fleet/signature.ts";
import { collect } from "../collector/collect.ts";
import { QUERY_FLAGS, query } from "../collector/query.ts";
import { VERIFY_FLAGS, verify } from "../collector/verify.ts";
import { DEFAULT_ADDRESS, TOKEN_FILE } from "../collector/web-server.ts";
import { DEFAULT_FILE } from "../database/sqlite-file.ts";
import { BUILD_FLAGS } from "../fleet/build-artifact.ts";
import { createDeviceToken, TOKEN_FLAGS } from "../fleet/device-token.ts";
import { BROKER_NODE, doctor } from "../fleet/doctor.ts";
import { enrol, rekey } from "../fleet/enrol.ts";
import { exclusively } from "../fleet/fleet-file.ts";
import { GRANT_FLAGS, grant, listGrants, revoke } from "../fleet/grants.ts";
import { INIT_FLAGS, init } from "../fleet/init.ts";
import { ARTIFACT_KEY, add, ENTRY_FLAGS, install } from "../fleet/install.ts";
import { get, plan, prepare, publish, seal } from "../fleet/publish.ts";
import { DEADLINE, rollOut, SOAK, undo } from "../fleet/rollout-run.ts";
import { COLLECTOR_KEY, FLEET_KEY, GRANT_KEY, makeKey } from "../fleet/secrets.ts";
import { showOwn, showSites } from "../fleet/show-sites.ts";
import { BROKER_CA, CLIENT_KEY, LOGIN_FLAGS } from "../fleet/with-broker.ts";
import { CONNECT_FLAGS, connect } from "../remote/connect.ts";
import { stolen } from "../remote/stolen.ts";

/** Flags for the commands that issue a site's credentials. These flags specify how the site connects to the broker. */
const SITE_FLAGS: readonly FlagSpec[] = [
  {
    name: "broker",
    placeholder: "MQTT-URL",
    doc: "the broker that the site connects to (default: the one in fleet.json)",
  },
  BROKER_CA,
  {
    name: "password-file",
    placeholder: "FILE",
    doc: "a file with the site's broker password; the user name is the site's id",
  },
  { name: "client-cert", placeholder: "FILE", doc: "the site's TLS client certificate (PEM)" },
  CLIENT_KEY,
  { name: "proxy", placeholder: "URL", doc: "the HTTP proxy that the site connects through" },
  JSON_FLAG,
];

const BROKER_FLAGS = [...LOGIN_FLAGS, JSON_FLAG];

const SKIP: FlagSpec = {
  name: "skip",
  placeholder: "SITES",
  doc: "ignore the reports of these sites (comma-separated)",
};

const STEP_FLAGS: readonly FlagSpec[] = [
  {
    name: "pilots",
    placeholder: "SITES",
    doc: "the sites that get the document first (comma-separated)",
  },
  {
    name: "steps",
    placeholder: "PERCENTAGES",
    doc: "the percentage of sites to update by each step after the pilots (default 10,50)",
  },
];
const RUN_FLAGS: readonly FlagSpec[] = [
  SOAK,
  {
    name: "stop-at",
    placeholder: "PERCENT",
    doc: "roll back if more than this percentage of sites fail (default 2)",
  },
  DEADLINE,
];

export const fleetCommand: CommandGroup = {
  name: "fleet",
  summary: "configure and update many sites through an MQTT broker",
  subcommands: [
    {
      name: "init",
      summary: "create a fleet in this directory: its keys, its document and its server's configuration",
      operands: "NAME",
      flags: [...INIT_FLAGS, JSON_FLAG],
      examples: {
        "trivet fleet init shop --host office.example":
          "also writes server/, which runs Mosquitto and nginx on that machine",
        "trivet fleet init shop --broker mqtts://mqtt.example:8883": "uses a broker that you already run",
      },
      run: exclusively(init),
    },
    {
      name: "enrol",
      summary: "add sites to the fleet, and create their credentials",
      operands: "SITE...",
      flags: [
        {
          name: "generate-password",
          doc: "for your own broker: give each site a random password, and write it to secrets/SITE.password",
        },
        ...SITE_FLAGS,
      ],
      examples: {
        "trivet fleet enrol 0421": "writes secrets/0421.site, and adds the site's login to server/",
        "trivet fleet enrol $(cat sites.txt)": "enrols all of these sites, or none if one is invalid",
      },
      run: exclusively(enrol),
    },
    {
      name: "join",
      summary: "make this cluster a site of a fleet; run it on one of the site's boxes",
      operands: "FILE",
      flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
      examples: {
        "trivet fleet join 0421.site": "exits with 3 if the site cannot connect to the broker yet",
      },
      run: join,
    },
    {
      name: "show",
      summary: "show this site's fleet status; run it on one of the site's boxes",
      flags: [JSON_FLAG, API_FLAG],
      run: showOwn,
    },
    {
      name: "status",
      summary: "show the health of all sites, or the details of one",
      operands: "[SITE]",
      flags: [
        { name: "behind", doc: "list only sites that have a problem or lack the latest documents" },
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet status":
          "lists the worst site first; exits with 3 if a site has a problem, or 4 if one refuses writes",
        "trivet fleet status 0421": "lists all problems of site 0421",
      },
      run: showSites,
    },
    {
      name: "doctor",
      summary: "check that the broker can serve a fleet, and say what to fix",
      operands: "[SITE]",
      flags: [BROKER_NODE, ...BROKER_FLAGS],
      examples: {
        "trivet fleet doctor": "exits with 3 if there is a problem",
        "trivet fleet doctor 0421": "also checks the rights of site 0421, if it is offline",
      },
      run: doctor,
    },
    {
      name: "connect",
      summary: "make a site's dashboard, Kubernetes and SSH available on this machine, until it is stopped",
      operands: "SITE",
      flags: [...CONNECT_FLAGS, ...BROKER_FLAGS],
      examples: { "trivet fleet connect 0421": "prints a URL, a kubeconfig and an ssh command" },
      run: connect,
    },
    {
      name: "grant",
      summary: "give a person remote access to sites, or renew it",
      operands: "NAME",
      flags: [...GRANT_FLAGS, JSON_FLAG],
      examples: {
        "trivet fleet grant ana --key operator.key.pem --role reader --sites 0421,0007":
          "writes ana.grant, which only Ana can use",
        "trivet fleet grant bo": "renews your own grant, if your name is bo",
      },
      run: exclusively(grant),
    },
    { name: "grants", summary: "list who has remote access", flags: [JSON_FLAG], run: listGrants },
    {
      name: "revoke",
      summary: "revoke all grants of a person, and end that person's tunnels",
      operands: "NAME",
      flags: [FLEET_KEY, ...BROKER_FLAGS],
      examples: { "trivet fleet revoke ana": "exits with 3 if a site has not confirmed the revocation yet" },
      run: exclusively(revoke),
    },
    {
      name: "collect",
      summary: "receive the sites' data and reports at head office, and serve its page, until it is stopped",
      flags: [
        {
          name: "into",
          placeholder: "DATABASE",
          doc: `postgres://USER@HOST/DATABASE, an SQLite file, or - for JSON lines (TRIVET_FLEET_INTO; default ${DEFAULT_FILE})`,
        },
        {
          name: "http",
          placeholder: "HOST:PORT",
          doc: `where to serve the page and the metrics, or off (default ${DEFAULT_ADDRESS}, or off for JSON lines)`,
        },
        TOKEN_FILE,
        { name: "part", placeholder: "N/COUNT", doc: "serve only this part of the sites, such as 2/4" },
        COLLECTOR_KEY,
        ...LOGIN_FLAGS,
      ],
      examples: {
        "trivet fleet collect": `keeps the tables of all sites in ${DEFAULT_FILE}`,
        "trivet fleet collect --into postgres://trivet@db.example/shop": "keeps them in PostgreSQL",
      },
      run: collect,
    },
    {
      name: "sql",
      summary: "query the collector's SQLite file",
      operands: "STATEMENT",
      flags: QUERY_FLAGS,
      examples: {
        'trivet fleet sql "SELECT site, sum(cents) FROM sale GROUP BY site"':
          "works while the collector runs",
      },
      run: query,
    },
    {
      name: "verify",
      summary: "compare a site's table with head office's copy, and have the site send what differs",
      operands: "SITE TABLE",
      flags: VERIFY_FLAGS,
      examples: {
        "trivet fleet verify 0421 sale": "never deletes a row; exits with 3 if the two still differ",
      },
      run: verify,
    },
    {
      name: "get",
      summary: "print the published document of the fleet, or of one site",
      operands: "[SITE]",
      flags: BROKER_FLAGS,
      examples: { "trivet fleet get > fleet.yaml": "saves the current document for editing" },
      run: get,
    },
    {
      name: "plan",
      summary: "show what publishing a document (default fleet.yaml) would change",
      operands: "[FILE]",
      flags: BROKER_FLAGS,
      examples: {
        "trivet fleet plan": "lists the changes and the affected sites, and publishes nothing",
      },
      run: plan,
    },
    {
      name: "publish",
      summary: "validate, sign and publish a document (default fleet.yaml)",
      operands: "[FILE]",
      flags: [
        FLEET_KEY,
        {
          name: "new-key",
          placeholder: "FILE",
          doc: "rotate to this signing key; pass both keys until every site has the new one",
        },
        { name: "replace", doc: "publish even if the file is not based on the published version" },
        SKIP,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet publish": "sends the document to all sites at once",
      },
      run: exclusively(publish),
    },
    {
      name: "prepare",
      summary: "sign the steps of a staged rollout, and write them to FILE.rollout",
      operands: "[FILE]",
      flags: [FLEET_KEY, ...STEP_FLAGS, SKIP, ...BROKER_FLAGS],
      examples: {
        "trivet fleet prepare --pilots 0007 --steps 10,50":
          "writes fleet.yaml.rollout with four steps: site 0007, 10% of the sites, 50%, and all",
      },
      run: exclusively(prepare),
    },
    {
      name: "rollout",
      summary: "publish a prepared rollout step by step, and roll back if sites fail",
      operands: "FILE",
      flags: [...RUN_FLAGS, SKIP, ...BROKER_FLAGS],
      examples: {
        "trivet fleet rollout fleet.yaml.rollout --soak 30m":
          "needs no key; if it is interrupted, run it again to resume",
      },
      run: rollOut,
    },
    {
      name: "undo",
      summary: "roll back a running or finished rollout",
      operands: "[FILE]",
      flags: [
        { ...DEADLINE, doc: "how long to wait for the sites to report (default and maximum 30s)" },
        SKIP,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet undo fleet.yaml.rollout":
          "you can omit the file if it is the only rollout in this directory",
      },
      run: undo,
    },
    {
      name: "install",
      summary: "roll out software: build and sign an artifact, publish it in steps, and watch the sites",
      operands: "FILE...",
      flags: [
        ...ENTRY_FLAGS,
        FLEET_KEY,
        ARTIFACT_KEY,
        {
          name: "window",
          placeholder: "WINDOW",
          doc: 'set the update window, such as "02:00-05:00 Europe/Vienna" or always',
        },
        ...STEP_FLAGS,
        ...RUN_FLAGS,
        SKIP,
        ...BUILD_FLAGS,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet install trivet_0.4.0_all.deb --pilots 0007":
          "updates site 0007 first, and stops if a box has to roll back",
      },
      run: install,
    },
    {
      name: "add",
      summary: "write an artifact's entry into a document",
      operands: "ARTIFACT",
      flags: [
        ...ENTRY_FLAGS,
        { name: "document", placeholder: "FILE", doc: "the document to edit (default fleet.yaml)" },
        JSON_FLAG,
      ],
      examples: {
        "trivet fleet add menu-31.tvt": "edits fleet.yaml, and publishes nothing",
      },
      run: exclusively(add),
    },
    {
      name: "token",
      summary: "create an access token for MQTT devices, print it, and add its hash to a document",
      operands: "NAME",
      flags: [...TOKEN_FLAGS, JSON_FLAG],
      examples: {
        "trivet fleet token fridges --role writer --topics 'fridge/#'":
          "edits fleet.yaml, and publishes nothing",
      },
      run: exclusively(createDeviceToken),
    },
    {
      name: "seal",
      summary: "encrypt a secret from standard input so that only one site can read it",
      operands: "SITE",
      flags: [JSON_FLAG],
      examples: { "trivet fleet seal 0421 <pin.txt": "prints a value to put into a document" },
      run: seal,
    },
    {
      name: "keygen",
      summary: "create a key: a person's own, or one to replace the fleet's or the collector's",
      operands: "KEY",
      flags: [JSON_FLAG],
      examples: {
        "trivet fleet keygen secrets/new.key": "also writes the public key, secrets/new.key.pem",
      },
      async run(args) {
        const keyId = idOfKey(await makeKey(args.operand));
        printResult(args, { keyId }, `Wrote ${args.operand}, a signing key. Keep it secret.`);
      },
    },
    {
      name: "stolen",
      summary:
        "lock stolen boxes out of the fleet; the site's next card then locks them out of their cluster",
      operands: "SITE BOX...",
      flags: [YES_FLAG, GRANT_KEY, ...SITE_FLAGS],
      examples: {
        "trivet fleet stolen 0421 till-3": "the site is offline until a box with a new card is plugged in",
      },
      run: exclusively(stolen),
    },
    {
      name: "rekey",
      summary: "replace a site's key and broker password, without removing a box",
      operands: "SITE",
      flags: [GRANT_KEY, ...SITE_FLAGS],
      examples: {
        "trivet fleet rekey 0421":
          "writes a new secrets/0421.site, and changes the site's password in server/",
      },
      run: exclusively(rekey),
    },
  ],
};

async function join(args: ParsedArguments): Promise<number> {
  const path = args.operand;
  const response = await callAgent(apisForAdmin(args), "/fleet/join", undefined, readTextFile(path));
  const { fault } = response;
  const text =
    fault === null
      ? "This site has joined the fleet and is connected to the broker."
      : `Saved ${path}, but this site cannot connect to the broker: ${printable(String(fault))}\nThe site will keep retrying. Check with trivet fleet show.`;
  printResult(args, response, text);
  return fault === null ? EXIT_CODE.done : EXIT_CODE.degraded;
}
