/**
 * All topics are under `trivet/1`, so that an incompatible future version can share a broker with this one.
 * - `trivet/1/broker`: the ID of the node that runs the embedded broker; absent on a broker that no agent runs
 * - `trivet/1/cluster/<cluster>/presence/<node>`: the node's retained `PresenceMessage`
 * - `trivet/1/cluster/<cluster>/inbox/<node>`: datagrams for the node
 */
export const BROKER_ID_TOPIC = "trivet/1/broker";

const CLUSTER_NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,63}";
const NODE_ID = "[0-9a-f]{32}";
const clusterNamePattern = new RegExp(`^${CLUSTER_NAME}$`);
const nodeIdPattern = new RegExp(`^${NODE_ID}$`);
const nodeTopicPattern = new RegExp(`^trivet/1/cluster/(${CLUSTER_NAME})/(presence|inbox)/(${NODE_ID})$`);
const presenceFilterPattern = new RegExp(`^trivet/1/cluster/${CLUSTER_NAME}/presence/\\+$`);

interface NodeTopic {
  readonly kind: "presence" | "inbox";
  readonly cluster: string;
  readonly nodeId: string;
}

/** True for a name that can be a topic level: 1 to 64 letters, digits, dots, dashes and underscores. */
export function isClusterName(text: string): boolean {
  return clusterNamePattern.test(text);
}

/** True for 32 lower-case hexadecimal digits. */
export function isNodeId(text: string): boolean {
  return nodeIdPattern.test(text);
}

export function presenceTopic(cluster: string, nodeId: string): string {
  return `trivet/1/cluster/${cluster}/presence/${nodeId}`;
}

/** The filter that matches the presence of every node of the cluster. */
export function presenceFilter(cluster: string): string {
  return `trivet/1/cluster/${cluster}/presence/+`;
}

export function isPresenceFilter(filter: string): boolean {
  return presenceFilterPattern.test(filter);
}

export function inboxTopic(cluster: string, nodeId: string): string {
  return `trivet/1/cluster/${cluster}/inbox/${nodeId}`;
}

/** The parts of a presence or inbox topic; null for any other topic and for filters. */
export function parseNodeTopic(topic: string): NodeTopic | null {
  const match = nodeTopicPattern.exec(topic);
  const [, cluster, kind, nodeId] = match ?? [];
  if (cluster === undefined || nodeId === undefined) return null;
  return { kind: kind === "presence" ? "presence" : "inbox", cluster, nodeId };
}
