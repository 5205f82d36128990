import { generateKeyPairSync, type KeyObject, randomBytes } from "node:crypto";
import { type Test, t } from "tap";
import type { RemoteAccess } from "../../../agent/core/config/settings.ts";
import { pause } from "../../../agent/platform/clock.ts";
import type { LogFields } from "../../../agent/platform/logger.ts";
import type { Enrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { idOfKey } from "../../../agent/protocol/keys/signature.ts";
import {
  FRAME,
  HELLO,
  type Hello,
  readMessage,
  secure,
  WELCOME,
  writeMessage,
} from "../../../agent/protocol/tunnel/frames.ts";
import { type Grant, signGrant } from "../../../agent/protocol/tunnel/grant.ts";
import { ReliableStream, type Segment } from "../../../agent/protocol/tunnel/reliable-stream.ts";
import { GRANTS_MAX, Revocations } from "../../../agent/services/fleet/access/revocations.ts";
import {
  IDLE_MS,
  OPENINGS,
  TUNNELS_MAX,
  TunnelServer,
} from "../../../agent/services/fleet/access/tunnel-server.ts";
import { isStale, stampedGroups } from "../../../agent/services/kubernetes/kubeconfig-stamp.ts";
import { fc } from "../../harness/fast-check.ts";
import { withoutRemoteAccess } from "../../harness/fleet/no-remote-access.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { testScope } from "../../harness/test-scope.ts";
import { runUntil, settle } from "./lossy-link.ts";

const newKey = (): KeyObject => generateKeyPairSync("ed25519").privateKey;
const identity = newKey();
const grantKey = newKey();
const fleetKey = newKey();
const ana = newKey();
const BYTES_PER_S = 100_000;
const YEAR_MS = 365 * 86_400_000;
const GRANT: Grant = {
  id: "a".repeat(16),
  fleet: "shop",
  name: "ana",
  keyId: idOfKey(ana),
  role: "admin",
  sites: null,
  signedMs: YEAR_MS,
  expiresMs: 2 * YEAR_MS,
};

/** One box whose clock starts in 1970, and whose API echoes. `tamper` plays the broker, and returns what it passes on for each frame. */
function openBox(t: Test, directory = new MemoryDirectory()) {
  const clock = new ManualClock();
  const scope = testScope(clock);
  t.teardown(() => settle(clock, scope.close()));
  const audited: (LogFields & { message: string })[] = [];
  const log = (level: string, message: string, fields = {}) =>
    void (level === "audit" && audited.push({ message, ...fields }));
  const options = { ...withoutRemoteAccess(), directory, scope, clock, logger: { log } };
  const streams = new Map<string, ReliableStream>();
  const box = {
    clock,
    audited,
    peers: new Map(),
    served: [] as string[],
    access: "on" as RemoteAccess,
    operators: [fleetKey],
    tamper: (frame: Uint8Array): readonly Uint8Array[] => [frame],
    revocations: new Revocations(options),
    receive: (frame: Uint8Array): void => server.onMessage(frame, true),
    async open(
      terms: Partial<Grant> = {},
      {
        key = ana,
        signer = grantKey,
        ...hello
      }: Partial<Hello> & { key?: KeyObject; signer?: KeyObject } = {},
    ) {
      const tunnel = randomBytes(8).toString("hex");
      const send = (segment: Segment) =>
        carry(FRAME.encode({ tunnel, node: null, segment }), (frame) => server.onMessage(frame, true));
      const stream = new ReliableStream({ scope: scope.child(), send });
      streams.set(tunnel, stream);
      const handshake = async () => {
        const { socket } = await secure(stream, "operator", key);
        writeMessage<Hello>(socket, HELLO, {
          grant: signGrant({ ...GRANT, ...terms }, signer),
          service: "api",
          node: null,
          ...hello,
        });
        return { socket: socket, ...(await readMessage(socket, WELCOME)) };
      };
      return settle(clock, handshake());
    },
  };
  const carry = (frame: Uint8Array, deliver: (frame: Uint8Array) => void): boolean => {
    for (const each of box.tamper(frame)) clock.setTimer(10, () => deliver(each));
    return true;
  };
  const toOperator = (bytes: Uint8Array): void => {
    const frame = FRAME.tryDecode(bytes);
    if (frame !== null) streams.get(frame.tunnel)?.receive(frame.segment);
  };
  const server = new TunnelServer(
    {
      ...options,
      nodeId: "e".repeat(32),
      nodeName: "till-1",
      bus: { ...options.bus, peers: () => box.peers },
      tunnelBytesPerS: () => BYTES_PER_S,
      serveApi: (socket, { role }) => box.served.push(role) && socket.pipe(socket),
    },
    {
      revocations: box.revocations,
      enrolment: () =>
        ({
          fleet: "shop",
          site: "0421",
          identity,
          grantKey,
          operators: box.operators,
        }) as unknown as Enrolment,
      remoteAccess: () => box.access,
      publish: (frame) => carry(frame, toOperator),
    },
  );
  return box;
}

t.test("only the owner of a valid grant for this site gets in", async (t) => {
  const box = openBox(t);
  const otherSite = newKey();
  const cases: readonly (readonly [Parameters<typeof box.open>, RegExp])[] = [
    [[{}, { key: otherSite }], /belongs to another key/],
    [[{ keyId: idOfKey(otherSite) }, { key: otherSite, signer: otherSite }], /not signed with a trusted key/],
    [[{ keyId: idOfKey(identity) }, { key: identity, signer: identity }], /not signed with a trusted key/],
    [[{ keyId: idOfKey(fleetKey) }, { key: fleetKey, signer: fleetKey }], /not signed with a trusted key/],
    [[{}, { grant: "{}" }], /Invalid grant/],
    [[{ sites: ["0007"] }], /not for site 0421/],
    [[{ fleet: "other" }], /not for site 0421/],
    [[{ role: "writer" }, { service: "ssh" }], /ssh needs the admin role, but ana has the writer role/],
    [[{ role: "monitor" }, { service: "kubernetes" }], /kubernetes needs the reader role/],
    [[{}, { node: "till-2" }], /No box named till-2 is reachable. These are: till-1/],
  ];
  for (const [args, refusal] of cases) t.match(await box.open(...args), { refusal });
  await t.rejects(box.open({}, { service: "127.0.0.1:4001" as "api" }), "an address is not a service");
  t.strictSame(box.served, []);
  t.equal(box.audited.filter(({ message }) => message.includes("login rejected")).length, cases.length);
  t.match(await box.open({ sites: ["0421"], role: "monitor" }), { refusal: null });
  t.strictSame(box.served, ["monitor"]);
});

t.test("`remote-access` overrides a grant, and ends open tunnels", async (t) => {
  const box = openBox(t);
  const { socket } = await box.open();
  box.access = "reader";
  await runUntil(box.clock, () => socket.resume().destroyed, 3_000);
  await box.open();
  await box.open({ role: "monitor" });
  t.strictSame(box.served, ["admin", "reader", "monitor"]);
  t.match(await box.open({}, { service: "ssh" }), { refusal: /remote-access: reader/ });
  box.access = "off";
  t.match(await box.open(), { refusal: /remote-access: off/ });
});

t.test(
  "a box whose clock is behind judges expiry by the latest signed time, also after a restart",
  async (t) => {
    const directory = new MemoryDirectory();
    const box = openBox(t, directory);
    const { socket } = await box.open();
    const later = { id: "b".repeat(16), signedMs: 3 * YEAR_MS, expiresMs: 4 * YEAR_MS };
    t.match(await box.open(later), { refusal: null });
    await runUntil(box.clock, () => socket.resume().destroyed, 3_000);
    const again = openBox(t, directory);
    t.match(await again.open(), { refusal: /expired at 1972-01-01.*the site's time is 1972-12-31/ });

    again.revocations.add(idOfKey(fleetKey), { grants: [], signedMs: 5_000 * YEAR_MS });
    t.match(
      await again.open(later),
      { refusal: /expired/ },
      "a thief of the fleet's key has signed a wrong time",
    );
    again.operators = [newKey()];
    t.match(await again.open(later), { refusal: null }, "a new key voids that time");
  },
);

t.test("a revocation ends open tunnels, and no later list or restart undoes it", async (t) => {
  const directory = new MemoryDirectory();
  const box = openBox(t, directory);
  const { socket } = await box.open();
  const other = await box.open({ id: "b".repeat(16) });
  // The thief of an earlier fleet key has used up that key's room.
  const flood = Array.from({ length: 2 * GRANTS_MAX }, () => randomBytes(8).toString("hex"));
  box.revocations.add(idOfKey(newKey()), { grants: flood, signedMs: 9 * YEAR_MS });
  box.revocations.add(idOfKey(fleetKey), { grants: [GRANT.id], signedMs: 1 });
  box.revocations.add(idOfKey(fleetKey), { grants: [], signedMs: 2 });
  await runUntil(box.clock, () => socket.resume().destroyed, 3_000);
  t.match(box.audited.at(-1), {
    message: /tunnel ended/,
    who: "grant:ana",
    reason: { message: /has been revoked/ },
  });
  t.notOk(other.socket.resume().destroyed);
  t.match(await openBox(t, directory).open(), { refusal: /has been revoked/ });
  await box.open({ signedMs: 5 * YEAR_MS, expiresMs: 6 * YEAR_MS });
  t.match(
    await box.open({ id: "b".repeat(16) }),
    { refusal: null },
    "a revoked grant does not move the time",
  );
});

t.test("a revocation ends a kubeconfig for good, also after a restart", async (t) => {
  const directory = new MemoryDirectory();
  const { revocations, clock } = openBox(t, directory);
  t.equal(revocations.people, null, "nothing is known before the file has been read");
  await revocations.loaded;
  const signer = idOfKey(fleetKey);
  revocations.add(signer, { grants: [GRANT.id], signedMs: 1 });
  const { digest } = revocations;
  revocations.add(signer, { grants: [GRANT.id], people: [], signedMs: 1 });
  t.equal(revocations.digest, digest, "a box that knows no people has nothing to learn");

  const issue = (): readonly string[] => stampedGroups("ana", "edit", revocations.people ?? []);
  const revoke = (grant: string, key = signer): void =>
    revocations.add(key, { grants: [], people: [{ grant, name: "Ana", isAdmin: false }], signedMs: 2 });
  const first = issue();
  revoke("b".repeat(16));
  const second = issue();
  revoke("a".repeat(16));
  const third = issue();
  // A new fleet key repeats a revocation, and an old desk's list has no people.
  revoke("b".repeat(16), idOfKey(newKey()));
  revocations.add(signer, { grants: [], signedMs: 3 });
  await runUntil(clock, () => clock.nowMs() >= 1_000, 3_000);
  const restarted = openBox(t, directory).revocations;
  await restarted.loaded;
  t.strictSame(
    [first, second, third].map((groups) => isStale("ana", groups, restarted.people ?? [])),
    [true, true, false],
  );
});

t.test("tunnels share one rate limit, end when idle, and are limited in number", async (t) => {
  const box = openBox(t);
  const sockets = [(await box.open()).socket, (await box.open()).socket];
  const startMs = box.clock.nowMs();
  const data = randomBytes(2 * BYTES_PER_S);
  let echoed = 0;
  for (const socket of sockets)
    socket
      .on("data", ({ length }) => {
        echoed += length;
      })
      .write(data);
  await runUntil(box.clock, () => echoed === 2 * data.length);
  t.equal(Math.round((box.clock.nowMs() - startMs) / 1_000), 8, "four seconds for each direction");

  const reader = { role: "reader" } as const;
  for (let count = sockets.length; count < TUNNELS_MAX.others; count++) await box.open(reader);
  t.match(await box.open(reader), { refusal: /too many open tunnels/ });
  for (let count = TUNNELS_MAX.others; count < TUNNELS_MAX.admin; count++) await box.open();
  t.match(await box.open(), { refusal: /too many open tunnels/ });
  t.equal(box.served.length, TUNNELS_MAX.admin);
});

t.test("a reader cannot flood the audit trail by opening tunnels", async (t) => {
  const box = openBox(t);
  const tryOnce = async (terms: Partial<Grant>) => {
    const { socket, refusal } = await box.open(terms);
    socket.destroy();
    await settle(box.clock, pause(box.clock, 200));
    return refusal;
  };
  let refusal: string | null = null;
  for (let count = 0; refusal === null && count < 2 * OPENINGS.burst; count++)
    refusal = await tryOnce({ role: "reader" });
  t.match(refusal, /too many tunnels lately/);
  t.ok(box.served.length >= OPENINGS.burst);
  t.equal(await tryOnce({ name: "bo" }), null);
});

t.test("a name that two boxes share is refused, and an id picks one", async (t) => {
  const box = openBox(t);
  box.peers.set("f".repeat(32), {
    nodeId: "f".repeat(32),
    up: true,
    presence: { name: "till-1", extra: { fleet: {} } },
  });
  t.match(await box.open({}, { node: "till-1" }), { refusal: /Use one of their ids: eeeeeeee, ffffffff/ });
  t.match(await box.open({}, { node: "eeeeeeee" }), { refusal: null });
});

t.test("handshakes that never finish keep nobody out", async (t) => {
  const box = openBox(t);
  const segment = { ack: 0, number: 0, data: Uint8Array.of(22), isClosed: false };
  const junk = () => FRAME.encode({ tunnel: randomBytes(8).toString("hex"), node: null, segment });
  const flood = testScope(box.clock);
  flood.every(500, () => box.receive(junk()));
  await runUntil(box.clock, () => box.clock.nowMs() > 10_000);
  t.match(await box.open(), { refusal: null });
  t.ok(box.clock.nowMs() < 15_000, "without waiting for their timeout");
  await flood.close();
});

t.test("an idle tunnel is closed", async (t) => {
  const box = openBox(t);
  const { socket } = await box.open();
  await runUntil(box.clock, () => socket.resume().destroyed);
  t.equal(Math.round(box.clock.nowMs() / 60_000), IDLE_MS / 60_000);
});

t.test("a broker that replays a whole tunnel opens none", async (t) => {
  const box = openBox(t);
  const recorded: Uint8Array[] = [];
  box.tamper = (frame) => (recorded.push(frame) ? [frame] : []);
  (await box.open()).socket.destroy();
  await runUntil(box.clock, () => box.audited.some(({ message }) => message.includes("ended")));
  box.tamper = (frame) => [...recorded.splice(0), frame];
  await box.open({ role: "monitor" });
  await runUntil(box.clock, () => box.clock.nowMs() > 60_000);
  t.strictSame(box.served, ["admin", "monitor"]);
});

t.test(
  "whatever a broker does to the frames, no wrong byte arrives, and the box keeps serving",
  async (t) => {
    const box = openBox(t);
    const flip = fc
      .tuple(fc.nat(), fc.integer({ min: 1, max: 255 }))
      .map(([at, bits]) => (frame: Uint8Array) => [
        Buffer.from(frame).map((byte, nth) => (nth === at % frame.length ? byte ^ bits : byte)),
      ]);
    const fate = fc.oneof(
      { weight: 12, arbitrary: fc.constant((frame: Uint8Array) => [frame]) },
      fc.constant(() => []),
      fc.constant((frame: Uint8Array) => [frame, frame]),
      fc.nat().map((at) => (frame: Uint8Array) => [frame.subarray(0, at % frame.length), frame]),
      fc.uint8Array().map((noise) => (frame: Uint8Array) => [noise, frame]),
      flip,
    );
    const outcomes = { intact: 0, broken: 0 };
    const property = fc.property(fc.array(fate, { maxLength: 40, size: "max" }), async (fates) => {
      const left = [...fates];
      box.tamper = (frame) => left.shift()?.(frame) ?? [frame];
      const data = randomBytes(40_000);
      const chunks = [] as Buffer[];
      const { socket } = await box.open().catch(() => ({ socket: null }));
      socket?.on("data", (chunk) => chunks.push(chunk)).write(data);
      await runUntil(
        box.clock,
        () => socket?.destroyed !== false || Buffer.concat(chunks).length >= data.length,
      );
      socket?.destroy();
      const echoed = Buffer.concat(chunks);
      outcomes[echoed.length === data.length ? "intact" : "broken"]++;
      return echoed.equals(data.subarray(0, echoed.length));
    });
    await fc.assert(property, { numRuns: 100 });
    t.ok(outcomes.intact > 10 && outcomes.broken > 10, JSON.stringify(outcomes));
    box.tamper = (frame) => [frame];
    t.match(await box.open(), { refusal: null });
  },
);
