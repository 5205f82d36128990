import { type Test, t } from "tap";
import { TrivetError } from "../../agent/platform/trivet-error.ts";
import { memberIdOf } from "../../agent/replica/member-id.ts";
import { SnapshotFetcher } from "../../agent/replica/snapshot/snapshot-fetcher.ts";
import { SnapshotServer } from "../../agent/replica/snapshot/snapshot-server.ts";
import {
  OPEN_REQUEST,
  PIECE_BYTES_MAX,
  PIECE_REQUEST,
  SNAPSHOT_OPEN,
} from "../../agent/replica/snapshot/snapshot-wire.ts";
import {
  isNeeded,
  type RequestingMember,
  type SnapshotRequest,
} from "../../agent/replica/snapshot-request.ts";
import { snapshotFailed } from "../../agent/store/data/snapshot.ts";
import { ManualClock } from "../platform/manual-clock.ts";
import { systemError } from "../platform/memory-directory.ts";
import { RAW } from "../platform/raw-cbor.ts";
import { chanceFrom } from "../raft/chance.ts";
import { MemoryNetwork } from "./memory-network.ts";
import { MemorySnapshots } from "./memory-snapshots.ts";

/** Nodes: two that have a snapshot, one that needs one, and one more. */
const [A, B, Z, Y] = ["a", "b", "f", "e"].map((letter) => letter.repeat(32)) as [
  string,
  string,
  string,
  string,
];
const APP_BYTES = 20 * PIECE_BYTES_MAX + 77;

function content(bytes: number, seed: number): Uint8Array {
  return Uint8Array.from({ length: bytes }, (_, nth) => (nth * 31 + seed * 7 + (nth >> 8)) & 255);
}

const FILES = [0, 1, 2, 3].map((seed) => ({
  "app.db": content(APP_BYTES, seed),
  "state.db": content(100, seed + 1),
}));

/** Nobody changes them: who receives them makes files of his own. */
function filesOf(seed: number): MemorySnapshots["files"] {
  const files = FILES[seed];
  if (files === undefined) throw new Error(`no files for ${seed}`);
  return { ...files };
}

/** Members on `A` and `B` that have a snapshot, and one on `Z` that needs one. Time passes only in `run`. */
class Scene {
  readonly clock = new ManualClock();
  readonly network = new MemoryNetwork(this.clock);
  readonly stores = new Map([
    [A, new MemorySnapshots(50, filesOf(1))],
    [B, new MemorySnapshots(60, filesOf(2))],
  ]);
  readonly servers = new Map<string, SnapshotServer>();
  readonly receiver = new MemorySnapshots(3, { "app.db": new Uint8Array(0), "state.db": new Uint8Array(0) });
  readonly fetcher: SnapshotFetcher;
  readonly failures: unknown[] = [];
  /** Whom it may ask: the leader first. */
  sources: readonly string[] = [A];
  minIndex = 0;
  isNeeded = true;
  /** What was wanted last came whole, and was installed unless it was not needed any more. */
  isSettled = false;
  /** What there is on the disk for a snapshot, and how often that was asked. */
  roomBytes = Number.POSITIVE_INFINITY;
  looks = 0;
  onOpened = (): void => undefined;
  /** Nodes whose copies are not to be given away. */
  readonly outOfUse = new Set<string>();

  constructor() {
    const { clock, network } = this;
    const random = { float: chanceFrom(1).float, bytes: (length: number) => new Uint8Array(length).fill(7) };
    const common = { clusterId: "one", clock, random, logger: { log: () => undefined } };
    for (const [node, store] of this.stores) {
      const transport = network.transportOf(node);
      const server = new SnapshotServer({
        ...common,
        store,
        transport,
        baseIndex: () => 0,
        assertServing: () => {
          if (this.outOfUse.has(node)) throw new TrivetError("not-serving", "its copy is out of use");
        },
      });
      this.servers.set(node, server);
    }
    this.fetcher = new SnapshotFetcher({
      ...common,
      store: this.receiver,
      transport: network.transportOf(Z),
      room: {
        lackFor: async (bytes) => {
          this.looks += 1;
          return Math.max(0, bytes - this.roomBytes);
        },
      },
      member: () => this.#member(),
      silenceMs: () => 2_000,
      onRefused: async () => undefined,
      ...{ onOpened: async () => this.onOpened(), onIdle: () => undefined },
      install: async (receiver, _manifest, want) => {
        await (isNeeded(want, this.#member()) ? receiver.install() : receiver.discard());
        this.isSettled = true;
      },
      onFailed: (error) => this.failures.push(error),
    });
  }

  #member(): RequestingMember {
    const [leader = null, ...others] = this.sources.map((node) => memberIdOf(node, "00000001"));
    return {
      ...{ id: memberIdOf(Z, "00000001"), leader },
      configuration: { voters: others, outgoing: [], learners: [] },
      ...{ baseIndex: this.minIndex, commitIndex: 3, appliedIndex: 3 },
      ...{ fault: this.isNeeded ? "empty" : null, hasDamage: false },
    };
  }

  want(want: SnapshotRequest = { reason: "empty" }): void {
    this.isSettled = false;
    this.fetcher.want(want);
  }

  pieces(): number {
    return this.network.delivered.get("snapshot/read") ?? 0;
  }

  async run(isDone: () => boolean, msMax = 120_000): Promise<void> {
    for (let passed = 0; passed < msMax && !isDone(); passed++) {
      this.clock.advance(1);
      for (let turn = 0; turn < 8; turn++) await Promise.resolve();
    }
  }

  /** A long time in which little happens. */
  async pass(ms: number): Promise<void> {
    for (let passed = 0; passed < ms; passed += 50) {
      this.clock.advance(50);
      for (let turn = 0; turn < 8; turn++) await Promise.resolve();
    }
  }

  async stop(): Promise<void> {
    this.fetcher.stop();
    for (const server of this.servers.values()) await server.stop();
  }
}

function testScene(name: string, play: (t: Test, scene: Scene) => Promise<void>): void {
  t.test(name, async (t) => {
    const scene = new Scene();
    await play(t, scene);
    t.strictSame(scene.failures, []);
    await scene.stop();
  });
}

testScene("a snapshot arrives whole, and its source closes it at once", async (t, scene) => {
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 50);
  t.strictSame(scene.receiver.files, scene.stores.get(A)?.files);
  t.equal(scene.pieces(), 22, "every piece was asked for once");
  await scene.run(() => false, 5);
  t.equal(scene.stores.get(A)?.closed, 1);
  await scene.pass(3_100);
  t.equal(scene.servers.get(A)?.heldPosition, null, "the log need not be kept for it any more");
});

testScene("a snapshot has a few readers at once, whether it is open already or not", async (t, scene) => {
  const open = async (nodes: readonly string[]): Promise<readonly string[]> => {
    const { signal } = new AbortController();
    const ended = nodes.map((node) =>
      scene.network
        .transportOf(node)
        .request(A, SNAPSHOT_OPEN, OPEN_REQUEST.encode({ clusterId: "one", minIndex: 0 }), {
          timeoutMs: 100,
          signal,
        })
        .then(
          () => "opened",
          (error: TrivetError) => error.code,
        ),
    );
    await scene.run(() => false, 10);
    return Promise.all(ended);
  };
  const nodes = ["1", "2", "3", "4", "5"].map((digit) => digit.repeat(32));
  t.strictSame(await open(nodes), ["opened", "opened", "opened", "opened", "busy"], "they wait together");
  t.equal(scene.stores.get(A)?.opened, 1);
  t.strictSame(await open(nodes.slice(3)), ["opened", "busy"], "who reads it may ask again");
});

testScene("a snapshot that the log has overtaken is fetched no further", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > 0);
  scene.fetcher.reconsider();
  const before = scene.pieces();
  await scene.run(() => scene.pieces() > before);
  t.ok(scene.fetcher.progress, "it goes on while it is needed");
  scene.isNeeded = false;
  scene.fetcher.reconsider();
  await scene.run(() => scene.receiver.discarded === 1);
  t.equal(scene.fetcher.progress, null);
  t.ok(scene.pieces() < 22, `${scene.pieces()} pieces were asked for`);
  t.equal(scene.receiver.index, 3, "nothing was installed");
  await scene.run(() => false, 5);
  t.equal(scene.stores.get(A)?.closed, 1, "its source was told");
  scene.isNeeded = true;
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 50, "the next one is fetched whole");
});

for (const method of ["snapshot/open", "snapshot/read"]) {
  testScene(`a source whose store has failed at ${method} ends nobody but itself`, async (t, scene) => {
    const store = scene.stores.get(A);
    if (store === undefined) throw new Error("A has a store");
    const fail = () => Promise.reject(new TrivetError("store-failed", "its disk"));
    const snapshot = await store.openSnapshot();
    store.openSnapshot = method === "snapshot/open" ? fail : async () => ({ ...snapshot, read: fail });
    scene.sources = [A, B];
    scene.want();
    await scene.run(() => scene.isSettled);
    t.equal(scene.receiver.index, 60, "the other one's was fetched");
  });
}

testScene("a source that is put out of use while it opens a snapshot gives none of it", async (t, scene) => {
  const store = scene.stores.get(A);
  if (store === undefined) throw new Error("A has a store");
  const open = store.openSnapshot.bind(store);
  store.openSnapshot = async () => {
    const snapshot = await open();
    scene.outOfUse.add(A);
    return snapshot;
  };
  scene.sources = [A, B];
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 60, "the other one's was fetched");
  t.strictSame([store.opened, store.closed], [1, 1]);
  t.equal(scene.servers.get(A)?.heldPosition, null);
});

testScene("no more pieces are on their way than the window has", async (t, scene) => {
  scene.want();
  await scene.run(() => scene.fetcher.progress !== null);
  scene.network.cut(A, Z);
  await scene.run(() => false, 100);
  t.ok(scene.pieces() <= 4, `${scene.pieces()} pieces were asked for without an answer`);
});

testScene("a piece that was damaged on its way is asked for again", async (t, scene) => {
  let damaged = 0;
  scene.network.alterAnswer = (method, body) => {
    if (method !== "snapshot/read" || damaged === 3) return body;
    damaged += 1;
    const [checksum, bytes] = RAW.decode(body) as [number, Uint8Array];
    return RAW.encode([checksum, Uint8Array.from(bytes, (byte, nth) => (nth === 9 ? byte ^ 1 : byte))]);
  };
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(damaged, 3);
  t.equal(scene.pieces(), 25);
  t.strictSame(scene.receiver.files, scene.stores.get(A)?.files);
});

testScene("a link that is lost for long: the download goes on where it ended", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2);
  const before = scene.pieces();
  scene.network.cut(A, Z);
  await scene.pass(12_000);
  scene.network.heal();
  await scene.run(() => scene.isSettled);
  t.strictSame(scene.receiver.files, scene.stores.get(A)?.files);
  t.equal(scene.stores.get(A)?.opened, 1, "the source kept it open");
  t.equal(scene.receiver.discarded, 0, "nothing was thrown away");
  t.ok(scene.pieces() - before < 40, `${scene.pieces() - before} pieces after the cut, retries included`);
});

testScene("another leader in the middle: the old source goes on as long as it answers", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > 0);
  scene.sources = [B, A];
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 50);
  t.equal(scene.stores.get(B)?.opened, 0);
});

testScene("the source dies in the middle: the new leader's snapshot is fetched instead", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2);
  scene.network.cut(A, Z);
  scene.network.cut(Z, A);
  scene.sources = [B, A];
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 60);
  t.strictSame(scene.receiver.files, scene.stores.get(B)?.files);
  t.equal(scene.receiver.discarded, 1);
  await scene.pass(70_000);
  t.equal(scene.servers.get(A)?.heldPosition, null, "the old source closes what nobody reads");
});

for (const { what, isCut } of [
  {
    what: "while it sends",
    isCut: ({ fetcher }: Scene) => (fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2,
  },
  { what: "before it has opened anything", isCut: () => true },
])
  testScene(`a source falls silent ${what}: a new leader's snapshot is fetched at once`, async (t, scene) => {
    scene.want();
    await scene.run(() => isCut(scene));
    scene.network.cut(A, Z);
    scene.network.cut(Z, A);
    await scene.pass(1_000);
    scene.sources = [B, A];
    // As with each of its heartbeats.
    scene.fetcher.reconsider();
    const startMs = scene.clock.nowMs();
    await scene.run(() => scene.isSettled);
    t.equal(scene.receiver.index, 60);
    t.ok(scene.clock.nowMs() - startMs < 1_000, `after ${scene.clock.nowMs() - startMs} ms`);
  });

for (const { what, discarded, isDue } of [
  {
    what: "on its way",
    discarded: 1,
    isDue: ({ fetcher }: Scene) => (fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2,
  },
  { what: "being opened", discarded: 0, isDue: () => true },
])
  testScene(
    `a snapshot ${what} does not replace a copy that was found to differ meanwhile`,
    async (t, scene) => {
      scene.want({ reason: "behind", leader: memberIdOf(A, "00000001"), commitIndex: 3 });
      await scene.run(() => isDue(scene));
      // Only the leader's will do for that.
      scene.sources = [B];
      scene.want({ reason: "diverged", judge: null });
      await scene.run(() => scene.isSettled);
      t.equal(scene.receiver.index, 60, "the leader's copy is installed");
      t.equal(scene.receiver.discarded, discarded);
    },
  );

testScene("sources that are silent hold up a snapshot for some seconds only", async (t, scene) => {
  const [leader, voter] = [A, Y];
  for (const node of [leader, voter]) scene.network.cut(Z, node);
  scene.sources = [leader, voter, B];
  scene.want();
  await scene.run(() => scene.isSettled, 15_000);
  t.equal(scene.receiver.index, 60, "the last one's was fetched");
});

testScene("the leader is asked again before all the others, which may be silent", async (t, scene) => {
  const others = ["1", "2", "3", "4"].map((digit) => digit.repeat(32));
  const cut = (nodes: readonly string[]): void => {
    for (const node of nodes) scene.network.cut(Z, node);
  };
  cut([A, ...others]);
  scene.sources = [A, ...others];
  scene.want();
  await scene.pass(4_000);
  scene.network.heal();
  cut(others);
  await scene.run(() => scene.isSettled, 6_000);
  t.equal(scene.receiver.index, 50);
});

testScene("a source that takes its time to open is not left while nobody else leads", async (t, scene) => {
  scene.sources = [B, A];
  scene.network.cut(B, Z);
  const store = scene.stores.get(A);
  if (store === undefined) throw new Error("a store");
  const open = store.openSnapshot.bind(store);
  // Tried second, it needs four seconds: as for the checksums of a large database.
  store.openSnapshot = (...args) =>
    new Promise((resolve, reject) => scene.clock.setTimer(4_000, () => open(...args).then(resolve, reject)));
  scene.want();
  for (let passed = 0; passed < 10_500; passed += 150) {
    scene.fetcher.reconsider();
    await scene.pass(150);
  }
  t.equal(scene.receiver.index, 50);
});

/** The opening takes so long, and gets on every second; with `stopsMs`, until then. */
function openSlowly({ clock, stores }: Scene, node: string, ms: number, stopsMs = ms): void {
  const store = stores.get(node);
  if (store === undefined) throw new Error("a store");
  const open = store.openSnapshot.bind(store);
  store.openSnapshot = (onProgress) =>
    new Promise((resolve, reject) => {
      for (let atMs = 1_000; atMs < stopsMs; atMs += 1_000) clock.setTimer(atMs, () => onProgress?.());
      clock.setTimer(ms, () => open().then(resolve, reject));
    });
}

testScene("a source that is at work on the checksums of a large database is waited for", async (t, scene) => {
  openSlowly(scene, A, 120_000);
  scene.sources = [A, B];
  scene.want();
  await scene.pass(60_000);
  // Another one leads meanwhile: that the source works shows that it is not cut off.
  scene.sources = [B, A];
  for (let passed = 0; passed < 70_000; passed += 150) {
    scene.fetcher.reconsider();
    await scene.pass(150);
  }
  t.equal(scene.receiver.index, 50);
  t.equal(scene.network.delivered.get(SNAPSHOT_OPEN), 1, "it was asked once");
});

testScene("a source that gets no further with a snapshot is left for another one", async (t, scene) => {
  openSlowly(scene, A, 600_000, 20_000);
  scene.sources = [A, B];
  scene.want();
  await scene.pass(48_000);
  t.equal(scene.receiver.index, 3);
  await scene.pass(10_000);
  t.equal(scene.receiver.index, 60);
});

testScene("a source that ends its snapshot: another one is opened, from the beginning", async (t, scene) => {
  const store = scene.stores.get(A);
  if (store === undefined) throw new Error("a store");
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2);
  store.isGone = true;
  await scene.run(() => scene.receiver.discarded > 0);
  store.isGone = false;
  store.index = 70;
  store.files = filesOf(3);
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 70);
  t.strictSame(scene.receiver.files, filesOf(3));
});

testScene("a snapshot that is too old, and one of another cluster, are refused", async (t, scene) => {
  const signal = new AbortController().signal;
  const ask = (clusterId: string, minIndex: number): Promise<string> =>
    scene.network
      .transportOf(Z)
      .request(A, SNAPSHOT_OPEN, OPEN_REQUEST.encode({ clusterId, minIndex }), { timeoutMs: 50, signal })
      .then(
        () => "opened",
        (error: { readonly code: string }) => error.code,
      );
  const answers = Promise.all([ask("two", 0), ask("one", 51), ask("one", 50)]);
  await scene.run(() => false, 20);
  t.strictSame(await answers, ["other-cluster", "snapshot-too-old", "opened"]);
});

testScene("who is too far behind for one source goes to the next", async (t, scene) => {
  scene.sources = [A, B];
  scene.minIndex = 55;
  scene.want();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 60);
});

testScene("two receivers share one snapshot; it is closed after the last", async (t, scene) => {
  const transport = scene.network.transportOf(Y);
  const { signal } = new AbortController();
  const open = transport.request(A, SNAPSHOT_OPEN, OPEN_REQUEST.encode({ clusterId: "one", minIndex: 0 }), {
    timeoutMs: 50,
    signal,
  });
  scene.want();
  await scene.run(() => scene.isSettled);
  await open;
  t.equal(scene.stores.get(A)?.opened, 1);
  t.equal(scene.servers.get(A)?.heldPosition?.index, 50, "y has not said that it is done");
  await scene.pass(31_000);
  t.equal(scene.servers.get(A)?.heldPosition, null, "and was forgotten");
});

testScene("a reader that has gone holds up nobody who needs a newer snapshot", async (t, scene) => {
  const transport = scene.network.transportOf(Y);
  const { signal } = new AbortController();
  const open = transport.request(A, SNAPSHOT_OPEN, OPEN_REQUEST.encode({ clusterId: "one", minIndex: 0 }), {
    timeoutMs: 50,
    signal,
  });
  await scene.run(() => false, 100);
  await open;
  const store = scene.stores.get(A);
  if (store === undefined) throw new Error("a has a store");
  store.index = 70;
  scene.minIndex = 65;
  const startMs = scene.clock.nowMs();
  scene.want();
  await scene.run(() => false, 4_000);
  t.equal(scene.fetcher.progress, null, "y may be reading");
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 70);
  const tookMs = scene.clock.nowMs() - startMs;
  t.ok(tookMs < 10_000, `${tookMs} ms`);
});

testScene("a snapshot that is not needed any more is discarded, not installed", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > 0);
  scene.isNeeded = false;
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 3);
  t.equal(scene.receiver.discarded, 1);
});

testScene("a want that comes while the download of another one is discarded is met", async (t, scene) => {
  const { receiver } = scene;
  const receive = receiver.receiveSnapshot.bind(receiver);
  receiver.receiveSnapshot = async (manifest) => {
    const first = await receive(manifest);
    receiver.receiveSnapshot = receive;
    const discard = async (): Promise<void> => {
      scene.isNeeded = true;
      scene.want();
      await first.discard();
    };
    return { ...first, discard };
  };
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > 0);
  scene.isNeeded = false;
  scene.network.cut(A, Z);
  await scene.run(() => scene.receiver.discarded === 1);
  scene.network.heal();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 50);
});

testScene("a node that did not open it reads nothing", async (t, scene) => {
  scene.want();
  await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > 0);
  const { signal } = new AbortController();
  const id = "07".repeat(8);
  const read = scene.network
    .transportOf(Y)
    .request(A, "snapshot/read", PIECE_REQUEST.encode({ id, name: "app.db", offset: 0, length: 10 }), {
      timeoutMs: 50,
      signal,
    });
  const refused = t.rejects(read, { code: "snapshot-gone" });
  await scene.run(() => false, 5);
  await refused;
});

testScene(
  "a snapshot on its way is let go of when the disk becomes full, and begins anew once there is room",
  async (t, scene) => {
    scene.want();
    await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2);
    scene.fetcher.pause();
    await scene.run(() => scene.receiver.discarded === 1, 100);
    t.equal(scene.receiver.discarded, 1, "that makes room");
    t.equal(scene.fetcher.progress, null);
    await scene.run(() => scene.stores.get(A)?.closed === 1, 100);
    t.equal(scene.stores.get(A)?.closed, 1, "its source knows");
    const pieces = scene.pieces();
    await scene.pass(20_000);
    t.equal(scene.pieces(), pieces, "nothing more was asked for");
    scene.fetcher.resume();
    await scene.run(() => scene.isSettled);
    t.strictSame(scene.receiver.files, scene.stores.get(A)?.files);
  },
);

testScene(
  "a snapshot whose link was lost is let go of, too, when the disk becomes full",
  async (t, scene) => {
    scene.want();
    await scene.run(() => (scene.fetcher.progress?.receivedBytes ?? 0) > APP_BYTES / 2);
    scene.network.cut(A, Z);
    await scene.pass(5_000);
    t.equal(scene.receiver.discarded, 0);
    scene.fetcher.pause();
    await scene.pass(4_000);
    t.equal(scene.receiver.discarded, 1);
  },
);

testScene("on a full disk no snapshot is opened", async (t, scene) => {
  scene.fetcher.pause();
  scene.want();
  await scene.pass(5_000);
  t.equal(scene.stores.get(A)?.opened, 0);
  scene.fetcher.resume();
  await scene.run(() => scene.isSettled);
  t.equal(scene.receiver.index, 50);
});

testScene("a snapshot larger than the room is not fetched before there is more", async (t, scene) => {
  scene.roomBytes = APP_BYTES;
  scene.want();
  await scene.pass(60_000);
  t.equal(scene.pieces(), 0);
  t.equal(scene.fetcher.lackBytes, 100, "it tells how much more it needs");
  t.equal(scene.stores.get(A)?.opened, 1, "its source is asked once");
  t.equal(scene.stores.get(A)?.closed, 1, "and need not keep it open");
  t.ok(scene.looks > 10, "it looks again and again");
  scene.roomBytes += 100;
  await scene.run(() => scene.isSettled, 5_000);
  t.equal(scene.receiver.index, 50);
  await scene.run(() => false, 5);
  t.equal(scene.fetcher.lackBytes, 0);
});

testScene(
  "a disk that refuses a piece of a snapshot for lack of room has it back at once",
  async (t, scene) => {
    const { receiver } = scene;
    const receive = receiver.receiveSnapshot.bind(receiver);
    let isFull = true;
    receiver.receiveSnapshot = async (manifest) => {
      const received = await receive(manifest);
      const write: typeof received.write = async (name, offset, bytes) => {
        if (isFull && offset > APP_BYTES / 2)
          throw snapshotFailed("written", systemError("ENOSPC", "write", name));
        await received.write(name, offset, bytes);
      };
      return { ...received, write };
    };
    scene.want();
    await scene.run(() => receiver.discarded === 1, 5_000);
    t.equal(receiver.discarded, 1);
    scene.roomBytes = 0;
    await scene.run(() => false, 5_000);
    t.ok(receiver.discarded < 5, "and is not filled over and over");
    [isFull, scene.roomBytes] = [false, APP_BYTES + 100];
    await scene.run(() => scene.isSettled);
    t.equal(receiver.index, 50);
  },
);

testScene(
  "a source is told at once that a snapshot is of no use that could not be received",
  async (t, scene) => {
    const { receiver } = scene;
    const receive = receiver.receiveSnapshot.bind(receiver);
    receiver.receiveSnapshot = () => Promise.reject(new TrivetError("store-busy", "another one comes"));
    scene.want();
    await scene.run(() => scene.stores.get(A)?.closed === 1, 1_000);
    t.equal(scene.stores.get(A)?.closed, 1);
    receiver.receiveSnapshot = receive;
    await scene.run(() => scene.isSettled);
    t.equal(receiver.index, 50);
  },
);

testScene(
  "a source is told at once of a snapshot behind which a second one is not given",
  async (t, scene) => {
    const [store] = scene.stores.values();
    if (store === undefined) throw new Error("a store");
    scene.onOpened = () => {
      // What was applied meanwhile is not in it.
      scene.minIndex = 55;
      scene.outOfUse.add(A);
    };
    scene.want();
    await scene.run(() => store.closed === 1, 1_000);
    t.equal(store.closed, 1);
    scene.sources = [B];
    await scene.run(() => scene.isSettled);
    t.equal(scene.receiver.index, 60);
  },
);
