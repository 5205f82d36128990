export function newBusCounters() {
  return {
    /** Datagrams and fragments handed to a broker. */
    sent: 0,
    /** Datagrams and fragments sent while a confirmation was overdue on the shortest route; see `chooseRoutes`. */
    detoured: 0,
    /** Datagrams handed to a handler. */
    received: 0,
    /** Packets that are neither a valid envelope nor a valid presence message. */
    droppedMalformed: 0,
    /** Packets that use another cluster key, or are corrupt or forged. */
    droppedWrongKey: 0,
    /** Packets encrypted for another process, such as an earlier run of this node's agent. */
    droppedMisdirected: 0,
    /** Datagrams that are duplicates, or too old for the replay window. */
    droppedReplayed: 0,
    /** Datagrams from an earlier run of the sender's agent. */
    droppedOldEpoch: 0,
    /** Fragments that were invalid or over a limit, or whose message was never completed. */
    droppedFragments: 0,
    /** Datagrams of a kind that has no handler. */
    droppedUnhandled: 0,
    droppedNoRoute: 0,
    droppedCongested: 0,
    /** Presence messages that were invalid or did not fit in the peer table. Other counters may include them too. */
    droppedPresence: 0,
  };
}

export type BusCounters = ReturnType<typeof newBusCounters>;
