import * as v from "valibot";
import { jsonText, object, parse } from "../../../core/config/schema.ts";
import { ADDON_NAMES, type Settings } from "../../../core/config/settings.ts";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import type { ServiceRoute } from "../../../core/status/service.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { withAddon } from "./addons.ts";
import { changeRoster } from "./roster.ts";
import type { SecretKeys } from "./secret-keys.ts";
import type { Volumes } from "./volumes/volumes.ts";

const ADDON_CHOICE = jsonText(object({ name: v.picklist(ADDON_NAMES), isEnabled: v.boolean() }));

/**
 * The HTTP routes behind `trivet addon`, `key export`, `key import` and `volume`. The first three need no API server, so they can repair a
 * broken Kubernetes.
 */
export function routesOf(
  {
    objects,
    settings,
  }: {
    readonly objects: ObjectsService;
    readonly settings: Settings;
  },
  secretKeys: SecretKeys,
  volumes: Volumes,
): readonly ServiceRoute[] {
  const bodyBytesMax = 16 * 1024;
  const chooseAddon = async (body: Uint8Array): Promise<object> => {
    const refuse = (): Error =>
      new TrivetError("bad-parameter", `Unknown add-on. Choose one of ${ADDON_NAMES.join(", ")}.`);
    const choice = parse(ADDON_CHOICE, Buffer.from(body).toString(), refuse);
    if (
      ["load-balancer", "ingress"].includes(choice.name) &&
      choice.isEnabled &&
      settings.siteAddress === null
    )
      throw new TrivetError(
        "bad-request",
        `The add-on ${choice.name} needs the setting \`site-address\` on every box.`,
      );
    await changeRoster(objects, (roster) => withAddon(roster, choice.name, choice.isEnabled));
    return choice;
  };
  const importKey = (body: Uint8Array): Promise<object> =>
    secretKeys.import(Buffer.from(body).toString()).then(() => ({}));
  const withName =
    (change: (name: string) => Promise<void>): ServiceRoute["handle"] =>
    (_body, parameters) =>
      change(parameters.text("name") ?? "").then(() => ({}));
  return [
    { path: "/kubernetes/addon", roles: { POST: "local" }, bodyBytesMax, handle: chooseAddon },
    {
      path: "/kubernetes/recovery-key/export",
      roles: { POST: "admin" },
      handle: () => ({ key: secretKeys.export() }),
    },
    { path: "/kubernetes/recovery-key/import", roles: { POST: "admin" }, bodyBytesMax, handle: importKey },
    { path: "/kubernetes/volumes", roles: { GET: "monitor" }, handle: () => volumes.list() },
    {
      path: "/kubernetes/volumes/reset",
      roles: { POST: "admin" },
      handle: withName((name) => volumes.reset(name)),
    },
    {
      path: "/kubernetes/volumes/use",
      roles: { POST: "admin" },
      handle: withName((name) => volumes.use(name)),
    },
    {
      path: "/kubernetes/volumes/remove",
      roles: { POST: "admin" },
      handle: withName((name) => volumes.remove(name)),
    },
  ];
}
