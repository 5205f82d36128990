import { closeFastPath } from "./api-fixture.ts";

/** Runs the API tests again with every request parsed by `node:http`. Normally their simple requests take the `HttpFastPath`. */
closeFastPath();
await import("./api-values.test.ts");
await import("./connections.test.ts");
await import("./metrics.test.ts");
await import("./network-listener.test.ts");
await import("./objects.test.ts");
await import("./roles.test.ts");
await import("./rqlite-routes.test.ts");
await import("./start-api-server.test.ts");
await import("./unix-socket.test.ts");
