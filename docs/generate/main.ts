import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { projectPath } from "../../test/harness/project.ts";
import { COMMANDS_PAGE } from "./commands.ts";
import { ERRORS_PAGE } from "./errors.ts";
import { HTTP_PAGE } from "./http.ts";
import { METRICS_PAGE } from "./metrics.ts";
import { MQTT_PAGE } from "./mqtt.ts";
import { OPENAPI_PAGE } from "./openapi.ts";
import type { ReferencePage } from "./page.ts";
import { SETTINGS_PAGE } from "./settings.ts";

/** `npm run docs:reference` writes these files, and `test/unit/cli/reference.test.ts` checks that the committed ones are current. */
export const PAGES: readonly ReferencePage[] = [
  COMMANDS_PAGE,
  SETTINGS_PAGE,
  METRICS_PAGE,
  ERRORS_PAGE,
  OPENAPI_PAGE,
  HTTP_PAGE,
  MQTT_PAGE,
];

if (import.meta.main) {
  for (const { path, render } of PAGES) {
    mkdirSync(dirname(projectPath(path)), { recursive: true });
    writeFileSync(projectPath(path), render());
    console.log(path);
  }
}
