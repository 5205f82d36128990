export interface BusCounters {
  /** Datagrams and fragments handed to a broker. */
  sent: number;
  /** Datagrams and fragments sent while the shortest route was silent. */
  detoured: number;
  /** Datagrams handed to a handler. */
  received: number;
  /** Packets that are neither a valid envelope nor a valid presence message. */
  droppedMalformed: number;
  /** These three count packets that failed to decrypt, by reason; see `DECRYPT_FAILURES`. */
  droppedSenderKeyless: number;
  droppedReceiverKeyless: number;
  droppedWrongKey: number;
  /** Packets encrypted for another process, such as this node's previous one. */
  droppedMisdirected: number;
  /** Datagrams for another cluster or node. */
  droppedForeign: number;
  /** Datagrams that are duplicates, or too old for the replay window. */
  droppedReplayed: number;
  /** Datagrams from an earlier process of the sender. */
  droppedOldSession: number;
  /** Fragments that were invalid or over a limit, or whose message was never completed. */
  droppedFragments: number;
  /** Datagrams of a kind that has no handler. */
  droppedUnhandled: number;
  /** Datagrams not sent because there was no route. */
  droppedNoRoute: number;
  /** Datagrams not sent because the route was congested. */
  droppedCongested: number;
  /** Presence messages that were invalid or did not fit in the peer table. Other counters may include them too. */
  droppedPresence: number;
}

export function newBusCounters(): BusCounters {
  return {
    sent: 0,
    detoured: 0,
    received: 0,
    droppedMalformed: 0,
    droppedSenderKeyless: 0,
    droppedReceiverKeyless: 0,
    droppedWrongKey: 0,
    droppedMisdirected: 0,
    droppedForeign: 0,
    droppedReplayed: 0,
    droppedOldSession: 0,
    droppedFragments: 0,
    droppedUnhandled: 0,
    droppedNoRoute: 0,
    droppedCongested: 0,
    droppedPresence: 0,
  };
}
