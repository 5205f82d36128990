/**
 * The highest format that this build knows. One number covers the log's commands, the reserved tables and the messages between nodes.
 *
 * A cluster is upgraded box by box, so two formats must work side by side:
 *
 * - Each node announces this number. The leader raises the cluster's format (`Store.format`) with an `upgrade` entry once all nodes have
 *   announced it for `upgrade-delay`. Until then, any box can be downgraded.
 * - A node refuses data above its format, and a leader gives no replica to a node below the cluster's.
 * - A new field goes at the end, and is optional. A reader ignores fields that it does not know. So anything that changes what an entry
 *   does must wait for the cluster's format: a new command, a new field of a command, or a new result.
 * - Code for a format stays only if a tagged release wrote that format, and is removed two releases later.
 */
export const FORMAT = 1;

/** The format of a cluster that has no `upgrade` entry. */
export const FIRST_FORMAT = 1;
