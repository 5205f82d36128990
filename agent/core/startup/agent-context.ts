import type { Context } from "../../platform/async/context.ts";
import type { LoggedLine, Logger } from "../../platform/logger.ts";
import type { ServiceManager } from "../../platform/process/service-manager.ts";
import type { Settings } from "../config/settings.ts";
import type { JoinToken } from "../security/keys/join-tokens.ts";
import type { Services } from "../status/service.ts";
import type { LiveSettings } from "./live-settings.ts";

export interface AgentOptions {
  /** Some settings may change while the agent runs. */
  readonly settings: Settings;
  readonly live: LiveSettings;
  /** The contents of the cluster key file that the settings name. */
  readonly clusterKey: Uint8Array | null;
  /** The CA certificates for site brokers, as PEM, from the file that the settings name. */
  readonly siteAuthorities: string | null;
  /** The join token. A node needs it if its cluster key is missing or outdated. */
  readonly token: JoinToken | null;
  /** Null if no service manager has started this process. */
  readonly manager: ServiceManager | null;
  readonly logger: Logger;
  /** The newest lines of the log, for `trivet logs`. Null if the log goes to the journal. */
  readonly logLines: readonly LoggedLine[] | null;
  /** Node names by node ID. The agent fills this map, and the logger uses it to replace IDs with names. */
  readonly nodeNames: Map<string, string>;
  readonly signal: AbortSignal;
}

/** The context for starting each part of an agent. Each part takes a child of `scope`, so the parts stop in reverse order of starting. */
export interface AgentContext extends AgentOptions, Context {
  readonly services: Services;
  /** Stops the agent with an error. */
  readonly onFailed: (error: unknown) => void;
  /** Stops the agent cleanly, because the node has left its cluster. */
  readonly onLeft: () => void;
  /** Stops the agent cleanly, so that `manager` starts it again. `why` goes into the log. */
  readonly restart: (why: string) => void;
  /** True if the agent is stopping because of an error that occurred after it had finished starting. */
  readonly hasCrashed: () => boolean;
}
