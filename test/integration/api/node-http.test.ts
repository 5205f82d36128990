import { closeFastPath } from "../../harness/api/api-fixture.ts";

/** Runs the API tests again with every request parsed by `node:http`. Normally their simple requests take the `HttpFastPath`. */
closeFastPath();
await import("../../unit/api/api-values.test.ts");
await import("../../unit/api/connections.test.ts");
await import("../../unit/api/metrics.test.ts");
await import("../../unit/api/network-listener.test.ts");
await import("./objects.test.ts");
await import("./roles.test.ts");
await import("../../unit/api/rqlite-routes.test.ts");
await import("../../unit/api/start-api-server.test.ts");
await import("../../unit/api/unix-socket.test.ts");
