import type { Settings } from "../../core/config/settings.ts";
import type { RecordStore } from "../../core/datastore/json-record.ts";
import { readTrust } from "../../protocol/artifacts/artifact-policy.ts";
import { parseChannel } from "../../protocol/documents/channel-document.ts";
import { DOCUMENT_BYTES_MAX, refused } from "../../protocol/documents/fleet-document.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import { findSigners, verifySigned } from "../../protocol/keys/signature.ts";
import { openUrl, type WebContext } from "../../protocol/link/web.ts";
import { changeState } from "./site-state.ts";

interface ChannelOptions extends WebContext {
  readonly objects: RecordStore;
  readonly settings: Pick<Settings, "artifactKeys" | "updateChannel">;
}

/**
 * Downloads the document at this box's `update-channel` URL, and stores it if it is new. The whole site then follows that channel, until
 * any box has the setting `off`. Rejects with `download-failed`, `untrusted`, `document-refused` or an error of the store.
 */
export async function pollChannel({
  objects,
  settings,
  access,
  scope,
  logger,
}: ChannelOptions): Promise<void> {
  const url = settings.updateChannel;
  if (url === null) return;
  if (url === "off") return changeState(objects, (state) => ({ ...state, channel: null }));
  let bytes = Buffer.alloc(0);
  for await (const chunk of await openUrl(url, 0, { access: access(), signal: scope.signal })) {
    bytes = Buffer.concat([bytes, chunk]);
    if (bytes.length > DOCUMENT_BYTES_MAX) throw refused(`the size exceeds ${DOCUMENT_BYTES_MAX} bytes`);
  }
  const { keys } = await readTrust(settings.artifactKeys, logger);
  const channel = { url, file: bytes.toString() };
  const { document, signed, signatures } = parseChannel(channel);
  verifySigned("channel", signed, signatures, keys);
  await changeState(objects, (state) => {
    const stored = state.channel && parseChannel(state.channel);
    // The stored version blocks older ones only while its signer is still trusted, as with a fleet's documents. Otherwise a stolen key
    // could sign the highest possible version and block updates for good.
    const isBinding =
      stored?.document.fleet === document.fleet &&
      findSigners("channel", stored.signed, stored.signatures, keys).length > 0;
    if (isBinding && !stored.signed.equals(signed) && document.version <= stored.document.version)
      throw refused(
        `version ${formatVersion(document.version)} is not newer than the site's version ${formatVersion(stored.document.version)}`,
      );
    return { ...state, channel };
  });
}
