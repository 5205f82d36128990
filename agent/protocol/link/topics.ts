import type { Enrolment } from "../documents/enrolment.ts";

const RESENT_NAMES = ["fleet", "site", "revoked"] as const;

/** Returns a site's topics. To suit cloud brokers, no topic has more than 7 slashes, and sites subscribe without wildcards. */
export function fleetTopics({ fleet, site }: Pick<Enrolment, "fleet" | "site">) {
  const root = `trivet/1/fleet/${fleet}`;
  return {
    fleet: `${root}/desired`,
    site: `${root}/site/${site}/desired`,
    online: `${root}/site/${site}/online`,
    status: `${root}/site/${site}/status`,
    poll: `${root}/ask`,
    /** Requests a report from this site only. In contrast, `poll` requests one from every site, including those on metered links. */
    pollSite: `${root}/site/${site}/ask`,
    /** Carries a document that this site lacks, although it should have been retained. See `formatResent`. */
    resent: `${root}/site/${site}/resent`,
    /** Carries the stream's messages to the collector, which confirms them on `receipt`. */
    data: `${root}/site/${site}/data`,
    receipt: `${root}/site/${site}/receipt`,
    /** Carry the frames of tunnels, into the site and out of it. */
    tunnelIn: `${root}/site/${site}/tunnel-in`,
    tunnelOut: `${root}/site/${site}/tunnel-out`,
    /** Retains the signed list of revoked grants. */
    revoked: `${root}/revoked`,
    /** Retains the catalog of apps. */
    catalog: `${root}/apps`,
    /** Retains the sealing keys, if they have changed since the site was enrolled. */
    sealingKeys: `${root}/site/${site}/sealing-keys`,
    /** With an app's name after them, these retain that app's document, and the site's report about it. */
    app: `${root}/app/`,
    appReport: `${root}/site/${site}/app/`,
    /** The operator's client sends itself a message on this topic, to find out when all earlier messages have arrived. */
    echo: `${root}/echo`,
  } as const;
}

/** The topics that a site subscribes to. It leaves `status` after one message, so that its reports do not cross the uplink twice. */
export const SITE_READS = [
  "fleet",
  "site",
  "resent",
  "online",
  "status",
  "poll",
  "pollSite",
  "receipt",
  "tunnelIn",
  "revoked",
  "catalog",
  "sealingKeys",
] as const;

/** A signed message that head office sends again. `name` is the topic in `fleetTopics` that should have delivered it. */
export interface Resent {
  readonly name: (typeof RESENT_NAMES)[number];
  readonly bytes: Buffer;
}

export function formatResent({ name, bytes }: Resent): Buffer {
  return Buffer.concat([Buffer.from(`${name} `), bytes]);
}

export function parseResent(payload: Buffer): Resent | null {
  const name = RESENT_NAMES.find((each) => payload.toString("latin1", 0, each.length + 1) === `${each} `);
  return name === undefined ? null : { name, bytes: payload.subarray(name.length + 1) };
}
