import { live } from "../../harness/live.ts";
import { dashboard } from "./dashboard.ts";
import { documents } from "./documents.ts";

await live([
  ["the commands of README and docs", documents],
  ["the dashboard in a browser", dashboard],
]);
