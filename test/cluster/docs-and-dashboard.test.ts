import { dashboard } from "./life/dashboard.ts";
import { documents } from "./life/documents.ts";
import { live } from "./life/live.ts";

await live([
  ["the commands of README and docs", documents],
  ["the dashboard in a browser", dashboard],
]);
