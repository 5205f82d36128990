import { once } from "node:events";
import type { AgentContext, AgentOptions } from "./core/startup/agent-context.ts";
import { AuditTrail } from "./core/startup/audit-trail.ts";
import { measureBox, openCluster, openData, openNetwork } from "./core/startup/core.ts";
import { ServiceReport } from "./core/startup/service-report.ts";
import { Services } from "./core/status/service.ts";
import { Scope } from "./platform/async/scope.ts";
import { systemClock as clock } from "./platform/clock.ts";
import { waitForFreeSpace } from "./platform/files/disk-space.ts";
import { systemRandom as random } from "./platform/random.ts";
import { isTrivetError, messageOf, TrivetError } from "./platform/trivet-error.ts";
import { startServices } from "./services/services.ts";

/** Opens the parts of an agent in order. Each part uses only those opened before it, and they are closed in reverse order. */
async function openParts(agent: AgentContext, audit: AuditTrail) {
  const own = await openData(agent);
  await agent.live.open(own.directory);
  const network = await openNetwork(agent, own);
  const box = await measureBox(agent, own, network);
  const cluster = openCluster(agent, own, network, box);
  audit.start(agent.scope.child(), cluster.datastore.stream);
  await startServices({ agent, own, network, box, cluster });
  return { data: own.data, bus: network.bus, membership: cluster.membership };
}

/**
 * Runs one agent until `signal` aborts, the node leaves its cluster or it needs a restart, and resolves after a clean stop.
 * Rejects if the agent cannot start, or if the disk, the database or an invariant fails. The process must then exit, since its memory may
 * no longer match the disk.
 */
export async function runAgent(options: AgentOptions): Promise<void> {
  const { settings, live, manager, signal } = options;
  const logger = new AuditTrail(options.logger, clock, settings.name);
  // `failed` keeps only the first error, because later errors may just be its consequences.
  const failed = new AbortController();
  const onFailed = (error: unknown): void => failed.abort(failedRunning(error));
  const scope: Scope = new Scope(clock, (error) => {
    if (scope.isClosed) logger.log("error", "A part of the agent failed during shutdown.", { reason: error });
    onFailed(error);
  });
  const services = new Services();
  const ended = new AbortController();
  const report = manager && new ServiceReport(manager, scope);
  if (report !== null) services.add("systemd", report);
  let isServing = false;
  try {
    report?.started();
    await waitForFreeSpace(settings.data, { clock, logger, signal });
    const { data, bus, membership } = await openParts(
      {
        ...options,
        logger,
        clock,
        random,
        scope,
        services,
        onFailed,
        onLeft: () => ended.abort("the node has left its cluster"),
        restart: (why) => ended.abort(why),
        hasCrashed: () => isServing && failed.signal.aborted,
      },
      logger,
    );
    isServing = true;
    const { nodeId } = data.identity;
    const { api, https } = services.urls;
    logger.log("info", "Serving.", {
      node: nodeId,
      name: settings.name,
      api,
      ...(https && { https }),
      broker: bus.brokerUrl,
    });
    options.nodeNames.set(nodeId, settings.name);
    membership.start().catch((error: unknown) => {
      // A requested stop interrupts the wait for a cluster. Do not report that as a failure.
      if (!signal.aborted) failed.abort(error);
    });
    const reason = await Promise.race([signal, ended.signal, failed.signal].map(aborted));
    failed.signal.throwIfAborted();
    logger.log("info", "Stopping.", { reason });
    report?.stopping();
    await membership.handOver();
  } catch (error) {
    // If a requested stop interrupted the startup, do not report the error as a failure.
    const isStop = signal.aborted && (error === signal.reason || isTrivetError(error, "stopping"));
    if (!isStop) failed.abort(error);
  }
  const hasFallenBack = failed.signal.aborted && (await live.fallBack(failed.signal.reason));
  if (hasFallenBack)
    logger.log("warn", "The fleet's settings may have caused a failure. The next start reverts them.");
  await scope.close();
  if (hasFallenBack) throw failedRunning(failed.signal.reason);
  failed.signal.throwIfAborted();
}

/**
 * Wraps a run-time error so that it cannot be mistaken for a configuration error, after which the service manager would not restart the
 * agent. A run-time error needs a restart, because the next start either repairs the fault or reports it.
 */
function failedRunning(error: unknown): TrivetError {
  return new TrivetError("failed", messageOf(error), { cause: error });
}

/** Resolves with the signal's reason. */
async function aborted(signal: AbortSignal): Promise<unknown> {
  if (!signal.aborted) await once(signal, "abort");
  return signal.reason;
}
