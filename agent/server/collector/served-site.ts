import type { KeyObject } from "node:crypto";
import { publicKeyOf } from "../../platform/crypto/identity-key.ts";
import { idOfKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import type { SiteKeys } from "../database/replace-key.ts";
import type { FleetBroker } from "../fleet/fleet-broker.ts";
import { FLEET_FILE } from "../fleet/fleet-file.ts";
import type { SiteShare } from "./site-share.ts";

/** What the collector knows about one site. Its keys are parsed on first use, because parsing thousands would delay the start. */
export class ServedSite {
  readonly name: string;
  readonly share: SiteShare;
  /** See `SiteShare.exceeded`. It stays set until the site has stored a batch within its share. */
  exceeded: string | null = null;
  /** True while a transaction has one of the site's batches. */
  isStoring = false;
  isOnline = false;
  /** The newest message on the site's `status` topic. It is verified when the site's row is written. */
  signedReport: Buffer | null = null;
  report: FleetReport | null = null;
  /** The reason why the database has refused the site's last batch, or null. */
  refusal: string | null = null;
  readonly #broker: FleetBroker;
  #key: KeyObject | undefined;
  #rawKey: Uint8Array | undefined;
  #keys: SiteKeys | undefined;

  constructor(name: string, share: SiteShare, broker: FleetBroker) {
    this.name = name;
    this.share = share;
    this.#broker = broker;
  }

  get key(): KeyObject {
    this.#key ??= parseTrustedKey(this.#broker.fleet.sites[this.name]?.key ?? "", FLEET_FILE);
    return this.#key;
  }

  get rawKey(): Uint8Array {
    this.#rawKey ??= publicKeyOf(this.key);
    return this.#rawKey;
  }

  get keys(): SiteKeys {
    this.#keys ??= { keyId: idOfKey(this.key), replaced: this.replacedKeys };
    return this.#keys;
  }

  get replacedKeys(): SiteKeys["replaced"] {
    return this.#broker.fleet.sites[this.name]?.replaced ?? [];
  }
}
