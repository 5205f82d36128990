import { ADDON_NAMES, type Settings } from "../../config/settings.ts";
import type { ServiceRoute } from "../../membership/view/service.ts";
import { bool, json, literal, object } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { withAddon } from "./addons.ts";
import { changeRoster } from "./roster.ts";

const BODY_BYTES_MAX = 16 * 1024;
const ADDON_CHOICE = json(object({ name: literal(ADDON_NAMES), isEnabled: bool }));

/** The HTTP routes behind `trivet addon`. They need no API server, so they also work if an add-on has broken Kubernetes. */
export function routesOf({
  objects,
  settings,
}: {
  readonly objects: ObjectsService;
  readonly settings: Settings;
}): readonly ServiceRoute[] {
  const chooseAddon = async (body: Uint8Array): Promise<object> => {
    const choice = ADDON_CHOICE.tryDecode(body);
    if (!choice)
      throw new TrivetError("bad-parameter", `Unknown add-on. Choose one of ${ADDON_NAMES.join(", ")}.`);
    if (choice.name === "load-balancer" && choice.isEnabled && settings.siteAddress === null)
      throw new TrivetError(
        "bad-request",
        "The add-on load-balancer needs the setting `site-address` on every box.",
      );
    await changeRoster(objects, (roster) => withAddon(roster, choice.name, choice.isEnabled));
    return choice;
  };
  return [
    {
      path: "/kubernetes/addon",
      roles: { POST: "local" },
      bodyBytesMax: BODY_BYTES_MAX,
      handle: chooseAddon,
    },
  ];
}
