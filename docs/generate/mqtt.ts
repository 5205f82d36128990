import { BROKER_ID_TOPIC, inboxTopic, presenceFilter, presenceTopic } from "../../agent/core/bus/topics.ts";
import { AUDIT_TOPIC, LOST_TOPIC, OUTBOX_TOPIC, ROWS_TOPIC } from "../../agent/core/store/data/stream.ts";
import { DOCUMENT_BYTES_MAX } from "../../agent/protocol/documents/fleet-document.ts";
import { PRIVATE_BYTES_MAX } from "../../agent/protocol/link/private-message.ts";
import { fleetTopics, SITE_READS } from "../../agent/protocol/link/topics.ts";
import { FIGURES_MS, listFigures, Traffic } from "../../agent/services/devices/figures.ts";
import { HEALTHS, SIGNED_REPORT, STATES } from "./api/report-schema.ts";
import { formatFields } from "./api/schema.ts";
import { markdownTable, type ReferencePage } from "./page.ts";

export const MQTT_PAGE: ReferencePage = { path: "docs/reference/mqtt.md", render };

type TopicName = keyof ReturnType<typeof fleetTopics>;

interface FleetTopic {
  readonly from: "operator" | "operator, collector" | "collector" | "site";
  readonly to: string;
  readonly isRetained: boolean;
  readonly qos: 0 | 1;
  readonly protection: string;
  readonly payload: string;
}

const RETAINED = { isRetained: true, qos: 1 } as const;
const ONCE = { isRetained: false, qos: 1 } as const;
const PACKET = { isRetained: false, qos: 0 } as const;

export const FLEET_TOPICS: Readonly<Record<TopicName, FleetTopic>> = {
  fleet: {
    ...RETAINED,
    from: "operator",
    to: "all sites",
    protection: "signed",
    payload: `The fleet's document: the configuration of all sites, as JSON of up to ${DOCUMENT_BYTES_MAX / 1024} KiB.`,
  },
  site: {
    ...RETAINED,
    from: "operator",
    to: "site",
    protection: "signed",
    payload: "The site's own document, which overrides the fleet's.",
  },
  revoked: {
    ...RETAINED,
    from: "operator",
    to: "all sites",
    protection: "signed",
    payload: "The list of revoked grants for [remote access](../remote-access.md), as JSON.",
  },
  catalog: {
    ...RETAINED,
    from: "operator",
    to: "all sites, teams",
    protection: "signed",
    payload: "The list of [apps](../apps.md), and of the keys that may deploy each, as JSON.",
  },
  app: {
    ...RETAINED,
    from: "operator",
    to: "all sites",
    protection: "signed",
    payload:
      "An app's document says which sites should run which release. The app's team may publish it too.",
  },
  appReport: {
    ...RETAINED,
    from: "site",
    to: "operator, the app's team",
    protection: "signed",
    payload: "The report says how the app is doing at this site. Its events and log lines are encrypted.",
  },
  sealingKeys: {
    ...RETAINED,
    from: "operator",
    to: "site",
    protection: "encrypted",
    payload: "The keys that decrypt the apps' secrets, after `trivet fleet rekey sealing`.",
  },
  resent: {
    ...ONCE,
    from: "operator, collector",
    to: "site",
    protection: "signed",
    payload:
      "A document or the list of revoked grants, sent again because the site's report shows that the site lacks it. The payload is `fleet`, `site` or `revoked`, then a space, then the signed message.",
  },
  poll: {
    ...ONCE,
    from: "operator",
    to: "all sites",
    protection: "none",
    payload:
      "A request for a new report from every site. The payload is a number of seconds, and each site responds at a random moment within that time.",
  },
  pollSite: {
    ...ONCE,
    from: "operator",
    to: "site",
    protection: "none",
    payload: "The same request for one site.",
  },
  online: {
    ...RETAINED,
    from: "site",
    to: "operator, collector, site",
    protection: "none",
    payload:
      "`online` or `offline`. The site's last will is `offline`. The site subscribes to this topic too, to check that the broker lets it publish.",
  },
  status: {
    ...RETAINED,
    from: "site",
    to: "operator, collector",
    protection: "signed",
    payload:
      "[The report](#the-report), as JSON. After it connects, the site reads one message here and unsubscribes. That shows whether another cluster reports in its name.",
  },
  data: {
    ...PACKET,
    from: "site",
    to: "collector",
    protection: "signed, encrypted",
    payload: `A compressed batch of [messages for head office](../head-office.md), of up to ${PRIVATE_BYTES_MAX / 1024} KiB. The site sends the batch again until it gets a receipt.`,
  },
  receipt: {
    ...PACKET,
    from: "collector",
    to: "site",
    protection: "signed, encrypted",
    payload:
      "The receipt for a batch. The usual receipt is only a signature, with nothing to encrypt. An empty message, which has no signature, asks the site to send a batch now.",
  },
  tunnelIn: {
    ...PACKET,
    from: "operator",
    to: "site",
    protection: "TLS 1.3",
    payload:
      "A frame of a tunnel for [remote access](../remote-access.md). The broker can read the tunnel's id and the name of the box, but not the traffic. The tunnel itself resends lost frames.",
  },
  tunnelOut: {
    ...PACKET,
    from: "site",
    to: "operator",
    protection: "TLS 1.3",
    payload: "A frame of a tunnel, in the other direction.",
  },
  echo: {
    ...ONCE,
    from: "operator, collector",
    to: "the sender",
    protection: "none",
    payload:
      "A random text that a client sends to itself. When it comes back, all earlier messages have arrived too.",
  },
};

/** Returns what a site may do on a topic, in the words of Mosquitto's access list. Empty if it needs no access. */
export function siteAccess(name: TopicName): string {
  const reads = name === "app" || SITE_READS.some((each) => each === name);
  return `${reads ? "read" : ""}${FLEET_TOPICS[name].from === "site" ? "write" : ""}`;
}

/** The report of a real site. */
export const EXAMPLE_REPORT = `{
  "signatures": ["8fd5439701517517501a30670fcec9c8 x4k1EYFf/gaklrq0RXDuUxxRj7VWGmrapCLCk0NcbN1n9EpNAFTcZzxJnYr9/3guyghDK9udzhPNP1ra7/shBg=="],
  "site": "0421",
  "at": 1798801041,
  "state": "applied",
  "etag": "d9e42cfa7334decb",
  "seen": {"fleet": 1798801033, "site": null},
  "trusts": ["ad2c5003e7d14a67d4248b03d1a3ed5d"],
  "revokedMs": 1798801034004,
  "cluster": "5b1f0c7e",
  "clusterKey": "c30917e46c561c82e738072d10af10f5",
  "tokenRevision": 12,
  "health": "ok",
  "problems": [],
  "nodes": 3,
  "boxes": [
    {"id": "256deb58c1e04f7a93d2b60871ac45fe", "name": "n1", "isVoter": true, "agent": "0.2.0"},
    {"id": "78c3ba340d9e41b6a5f7c2e8913b60d4", "name": "n2", "isVoter": true, "agent": "0.2.0"},
    {"id": "ead5997e62b84c0f8a17d3e95c40b2a1", "name": "n3", "isVoter": true, "agent": "0.2.0"}
  ],
  "voters": 3,
  "tolerates": 1,
  "agent": "0.2.0",
  "software": {},
  "architectures": ["arm64"],
  "failed": 0
}`;

/** A program that checks a report. The cluster test runs it on a real one. */
export const VERIFY_PROGRAM = `import { verify } from "node:crypto";
import { readFileSync } from "node:fs";

const text = readFileSync("report.json", "utf8").trim();
const { site, signatures } = JSON.parse(text);
const { key } = JSON.parse(readFileSync("fleet.json", "utf8")).sites[site];
const signed = "trivet/1 report\\0{" + text.slice(text.indexOf("],") + 2);
const signature = Buffer.from(signatures[0].split(" ")[1], "base64");
console.log(verify(null, Buffer.from(signed), key, signature));`;

const FIGURES: Readonly<Record<string, string>> = {
  version: "`trivet version`, followed by the agent's version.",
  uptime: "The time since the start, such as `60 seconds`.",
  "clients/connected": "The number of clients that are connected to this box.",
  "subscriptions/count": "The number of subscriptions on this box.",
  "bytes/received": "The bytes received since the start.",
  "bytes/sent": "The bytes sent since the start.",
  "messages/received": "The packets of any type received since the start.",
  "messages/sent": "The packets of any type sent since the start.",
  "publish/messages/received": "The PUBLISH packets received since the start.",
  "publish/messages/sent": "The PUBLISH packets sent since the start.",
  "publish/messages/dropped":
    "The messages that a client was too slow for, or that were deleted before it read them.",
};

const code = (text: string): string => `\`${text}\``;

function meanings(heading: string, table: Readonly<Record<string, string>>): string {
  return markdownTable(
    [heading, "Meaning"],
    Object.entries(table).map(([word, meaning]) => [code(word), meaning]),
  );
}

function render(): string {
  const topics = fleetTopics({ fleet: "FLEET", site: "SITE" });
  const root = topics.fleet.replace(/[^/]*$/, "");
  const names = Object.keys(FLEET_TOPICS) as TopicName[];
  const short = (name: TopicName): string => code(topics[name].slice(root.length).replace(/\/$/, "/APP"));
  const routing = names.map((name) => {
    const { from, to, isRetained, qos, protection } = FLEET_TOPICS[name];
    return [short(name), from, to, isRetained ? "yes" : "no", String(qos), protection];
  });
  const allowed = (access: string): string =>
    names
      .filter((name) => siteAccess(name).includes(access))
      .map(short)
      .join(", ");
  const figures = listFigures(new Traffic(), { clients: 0, subscriptions: 0, uptimeMs: 0 }).map(([topic]) => {
    const meaning = FIGURES[topic.replace("$SYS/broker/", "")];
    if (meaning === undefined) throw new Error(`Describe ${topic} in docs/generate/mqtt.ts.`);
    return [code(topic), meaning];
  });

  return `# MQTT topics

<!-- Generated by \`npm run docs:reference\` from docs/generate/mqtt.ts. Do not edit. -->

Trivet uses MQTT in three places, each with its own broker and its own topics:

- On a fleet's broker, sites get their configuration, and send their reports and data. See [Topics](#topics) and [The report](#the-report).
- On a site's device listener, sensors and screens exchange messages. See [Device topics](#device-topics).
- On the agents' own brokers, the boxes of one site talk to each other. See [Topics between agents](#topics-between-agents).

## Topics

All topics of a [fleet](../fleet.md) begin with \`${root}\`, where \`FLEET\` is the fleet's name. \`SITE\` is a site's id. Three kinds of
client use them:

- A *site* has one connection, which one of its boxes holds. It logs in with its id as both the user name and the client id.
- The *operator* is any command that you run at head office, such as \`trivet fleet publish\`, a rollout or \`trivet --site\`.
- The *collector* is \`trivet fleet collect\`, which stores the sites' data and reports in a database.

${markdownTable(["Topic", "Publisher", "Subscriber", "Retained", "QoS", "Protection"], routing)}

*Protection* is what Trivet adds from end to end, on top of the TLS connection to the broker. The broker can read a *signed* message, but
cannot change or forge it. The fleet key signs the documents and the list of revoked grants, a site's own key signs its reports and batches, and
the collector's key signs the receipts. The broker cannot read an *encrypted* message, or the traffic inside a tunnel. An encrypted message
consists of a 64-byte signature, followed by an [HPKE message](../threats.md#encryption-for-a-public-key).

${markdownTable(
  ["Topic", "Payload"],
  [
    ...names.map((name) => [short(name), FLEET_TOPICS[name].payload]),
    ["`echo/doctor`", "The test messages of `trivet fleet doctor`. Only the operator uses this topic."],
  ],
)}

### Access rules

A site subscribes without wildcards, and no topic has more than seven slashes, to suit cloud brokers. Allow each site only these topics, with its
own id as \`SITE\`:

- A site subscribes to ${allowed("read")}.
- A site publishes on ${allowed("write")}.

Use a wildcard only for \`APP\`, limit the number of messages that a site may retain, and limit packets to 256 KiB. Otherwise one site can fill
the broker's memory. Also tie the client id to the user name, or one site can disconnect another.

The collector also subscribes to the documents and to \`revoked\`, so that it can send them again, and to \`apps\` and \`app/APP\` for its page. The operator needs all of the fleet's topics.
[mosquitto.acl](../../configs/server/mosquitto.acl) has all these rules for Mosquitto, and [the fleet's server](../fleet-server.md) has those for other brokers.

## The report

A site describes its state in one JSON object, which it retains on \`${topics.status}\`. \`trivet fleet status\` and head office's
page show these reports, and your own monitoring can subscribe to them. A site publishes a report when it connects, when the operator asks for
one, and when the content changes. It reports changes at most once in 10 seconds. A site whose state does not change sends nothing, so an old \`at\`
is no sign of a fault: the \`online\` topic shows whether the site is connected.

This is the report of a healthy site with three boxes. The site sends it as one line:

\`\`\`json
${EXAMPLE_REPORT}
\`\`\`

${formatFields(SIGNED_REPORT).replaceAll("](#", "](http.md#")}

A later release may add fields, so ignore those that you do not know. On a box, [\`GET /fleet\`](http.md#get-fleet) returns the same report without a signature.

### States

If several states apply, the site reports the first one in this table. \`trivet fleet status\` also shows \`behind\` and \`hijacked\`. Those are never
in a report: the command derives them by comparing the report with the published documents and with your keys.

${meanings("`state`", STATES)}

### Health

\`trivet fleet status\` also shows \`no uplink\` for a site that does not respond, and \`never seen\` for a site that has no report.

${meanings("`health`", HEALTHS)}

### Verify a report

Trivet's commands verify every report, so you need this section only if your own program must not trust the broker. The signature is Ed25519. It
covers the text \`trivet/1 report\`, a zero byte, and the message exactly as it was sent but without its first field, \`signatures\`. \`fleet.json\` has
each site's public key. In the fleet's directory, this Node.js program prints \`true\` if the message in \`report.json\` is genuine:

\`\`\`js
${VERIFY_PROGRAM}
\`\`\`

## Device topics

[Devices](../devices.md) may use any topic that does not begin with \`$\`. The topics below belong to Trivet, and clients can only subscribe to them. The one
exception is a bridge's state. As usual in MQTT, the filter \`#\` does not match a topic that begins with \`$\`. These messages are not signed, and
are encrypted only if the client connects with TLS.

${markdownTable(
  ["Topic", "Retained", "Payload"],
  [
    [
      code(`${ROWS_TOPIC}TABLE`),
      "no",
      "A change to a row of a captured table, as JSON. [The stream](../stream.md) describes the format.",
    ],
    [
      code(AUDIT_TOPIC),
      "no",
      "An event of the [audit trail](../security.md#the-audit-trail), as JSON with `event`, `node`, `at` and the event's own fields.",
    ],
    [
      code(`${OUTBOX_TOPIC}TOPIC`),
      "no",
      "The copy of a device's message that is [being sent to head office](../devices.md#when-a-site-sends-data-to-head-office).",
    ],
    [
      code(LOST_TOPIC),
      "no",
      "A notice to one client that messages were deleted before it read them. It is JSON with their `count`, and with the ids of the `first` and the `last`.",
    ],
    [
      "`$SYS/broker/connection/ID/state`",
      "as published",
      "`1` or `0`, from the Mosquitto bridge with the client id `ID`. A client with that id and the role `writer` may publish it.",
    ],
  ],
)}

The filter \`$share/GROUP/FILTER\` is a shared subscription: the clients of \`GROUP\` split the messages that match \`FILTER\` among themselves.

Each box publishes its own figures under Mosquitto's names. A client gets them when it subscribes, and then every ${FIGURES_MS / 1_000} seconds.

${markdownTable(["Topic", "Payload"], figures)}

## Topics between agents

You need these topics only to write the access rules of an [external broker](../brokers.md) between the boxes of one site. \`CLUSTER\` is the cluster's
name, and \`NODE\` is a node's id, which is also its user name. The payloads are binary, and are not meant for other programs.

${markdownTable(
  ["Topic", "Publisher", "Subscriber", "Retained", "Payload"],
  [
    [
      code(presenceTopic("CLUSTER", "NODE")),
      "that node",
      `all nodes, as ${code(presenceFilter("CLUSTER"))}`,
      "yes",
      "The node's announcement of itself, signed and encrypted. Its last will is only signed.",
    ],
    [
      code(inboxTopic("CLUSTER", "NODE")),
      "any node",
      "that node",
      "no",
      "Messages for the node, such as the replicated log, encrypted for that node.",
    ],
    [
      code(BROKER_ID_TOPIC),
      "an agent's own broker",
      "a node that has no cluster key yet",
      "yes",
      "The id of the node that runs the broker, as plain text. An external broker does not need this topic.",
    ],
  ],
)}

[mosquitto.acl](../../configs/mosquitto.acl) has these rules for Mosquitto.
`;
}
