/**
 * The highest format that this build knows. One number covers the log's commands, the reserved tables and the messages between nodes.
 *
 * A cluster is upgraded box by box, so two formats must work side by side:
 *
 * - Each node announces this number. Once all nodes have supported a newer format for the time set by `upgrade-delay`, the leader raises
 *   the cluster's format (`Store.format`) with an `upgrade` entry. Until then, any box can be downgraded.
 * - A node refuses data in a format newer than its own. A leader gives no replica to a node whose format is older than the cluster's.
 * - A new field must be optional and come last. An older node ignores the field, and so could apply an entry differently. Therefore, use a
 *   new command, command field or result only after the cluster's format has been raised.
 * - What a release has stored opens, whole, in every later build, unchanged or through a tested migration. So the code that reads a released
 *   format is never removed. Format 1 is what commit fe4f2127 writes, and `test/fixtures/` has the proof.
 *
 * In format 2:
 *
 * - The messages about a captured row whose key has NULL have its rowid.
 * - A captured table's resets name the collations of its foreign keys: see `withCollations` in `capture-sql.ts`.
 * - The first row change of each transaction is marked: see `MessageBody.isFirst`.
 * - A load can add rows without their parents: see `LoadCommand.isVerbatim`.
 *
 * A newer SQLite is not a new format, although it may store other rows for the same entry: see `RowComparison`.
 */
export const FORMAT = 2;

/** The format of a cluster that has no `upgrade` entry. */
export const FIRST_FORMAT = 1;
