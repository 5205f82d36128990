import type { Settings } from "../config/settings.ts";
import type { Services } from "../membership/view/service.ts";
import type { Context } from "../platform/async/context.ts";
import type { Logger } from "../platform/logger.ts";
import type { ServiceManager } from "../platform/service-manager.ts";
import type { JoinToken } from "../security/keys/join-tokens.ts";
import type { LiveSettings } from "./live-settings.ts";

export interface AgentOptions {
  /** Some settings may change while the agent runs. */
  readonly settings: Settings;
  readonly live: LiveSettings;
  /** This and `siteAuthorities` are the contents of the files named in the settings. */
  readonly clusterKey: Uint8Array | null;
  readonly siteAuthorities: string | null;
  /** A node needs the token if it has no cluster key, or an outdated one. */
  readonly token: JoinToken | null;
  /** Null if no service manager has started this process. */
  readonly manager: ServiceManager | null;
  readonly logger: Logger;
  /** The agent fills this map for the logger. Its keys are node ids. */
  readonly nodeNames: Map<string, string>;
  readonly signal: AbortSignal;
}

/** Every part of an agent is started with this context. Each takes a child of `scope`, so the parts stop one after another, the newest first. */
export interface AgentContext extends AgentOptions, Context {
  readonly services: Services;
  /** Stops the agent with an error. */
  readonly onFailed: (error: unknown) => void;
  /** Stops the agent cleanly, because the node has left its cluster. */
  readonly onLeft: () => void;
  /** True if the agent is stopping for an error that came after its start was complete. */
  readonly hasCrashed: () => boolean;
}
