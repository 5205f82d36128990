import { connectAsync, type MqttClient } from "mqtt";
import type { Test } from "tap";
import { teamAccount, usersOf } from "../../../agent/server/gate/user-name.ts";
import type { Desk } from "./desk.ts";

/** Someone who has a team's key, and uses it without our commands. */
export class RogueTeam {
  readonly file: Readonly<
    Record<"app" | "name" | "broker" | "registry" | "authorities" | "password" | "key", string>
  >;
  readonly user: string;

  constructor({ options }: Desk) {
    const { expiresS, ...file } = JSON.parse(options.env?.["TRIVET_APP_KEY"] ?? "");
    this.file = file;
    this.user = usersOf({ name: teamAccount(file.app, file.name), expiresMs: 1_000 * expiresS })[0] ?? "";
  }

  async connect(t: Pick<Test, "teardown">): Promise<MqttClient> {
    const { broker, authorities: ca, password } = this.file;
    const client = await connectAsync(
      broker,
      { username: this.user, password, ca, reconnectPeriod: 0 },
      false,
    );
    t.teardown(() => void client.end(true));
    return client.on("error", () => undefined);
  }
}
