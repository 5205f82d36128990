import { once } from "node:events";
import {
  DELETE_RANGE_REQUEST,
  LEASE_GRANT_REQUEST,
  RANGE_REQUEST,
  type RangeRequest,
  TXN_REQUEST,
  type TxnRequest,
} from "../../../agent/core/store/data/kv-messages.ts";
import { WATCH_RESPONSE } from "../../../agent/services/etcd/messages.ts";
import { below, createRequest, EtcdClient, repeat } from "../../harness/etcd/etcd-client.ts";
import { type Contender, VALUE_BYTES } from "../contender.ts";
import { measureLoad } from "../load.ts";
import { alike, type Case, type Job, type Run, type Stage, times } from "./case.ts";

const KEYS = 5_000;
/** The most that etcd takes in one transaction is 128. */
const KEYS_AT_ONCE = 100;
const VALUE = "x".repeat(VALUE_BYTES);
const OBJECT = Buffer.alloc(1_000, "x");
const COLD_WRITES = 300;

/** etcd's API, with the calls that Kubernetes makes. */
export async function etcdCases({ stack, leader, etcd }: Stage): Promise<readonly Case[]> {
  const connect = async (url: string): Promise<EtcdClient> => {
    const client = stack.adopt(new EtcdClient(url), (each) => each.close());
    await putMany(client, "/pods", KEYS);
    return client;
  };
  const { etcdUrl } = await etcd.untilLed();
  const both = alike("etcd", [await connect(leader.etcdUrl), await connect(etcdUrl)]);
  const calling =
    (method: string, request: Uint8Array) =>
    (client: EtcdClient): Run =>
    () =>
      client.call(method, request);
  const range = (request: Partial<RangeRequest>) => calling("KV/Range", RANGE_REQUEST.encode(request));
  const key = Buffer.from("/lease");
  const update = {
    compare: [{ key, result: 3, target: 2, modRevision: 1 }],
    success: [{ put: { key, value: OBJECT } }],
  };
  const large = "x".repeat(500_000);
  return [
    both("get a key", range({ key: Buffer.from("/pods/7") })),
    both("list 5,000 keys of 1 kB", range(below("/pods"))),
    both("list the first 500 of them", range({ ...below("/pods"), limit: 500 })),
    both("count them", range({ ...below("/pods"), countOnly: true })),
    both("watch them from the start", (client) => () => replay(client)),
    both("put 256 bytes", (client) => () => client.put("/small", VALUE)),
    both("put 500 kB", (client) => () => client.put("/large", large)),
    both("compare and put", calling("KV/Txn", TXN_REQUEST.encode(update as TxnRequest))),
    both("put 100 keys at once", (client) => () => putMany(client, "/many", KEYS_AT_ONCE)),
    both("delete 1,000 keys", (client) => ({
      prepare: () => putMany(client, "/gone", 1_000),
      run: calling("KV/DeleteRange", DELETE_RANGE_REQUEST.encode(below("/gone")))(client),
    })),
    both("grant a lease", calling("Lease/LeaseGrant", LEASE_GRANT_REQUEST.encode({ ttl: 3_600 }))),
    both("from a put to its watch", watching),
  ];
}

/** A quiet shop writes too little for V8 to optimize anything, so it stays as cold as this. These cases restart the members. */
export function coldCases({ trivet, etcd }: Stage): readonly Case[] {
  const writing = (contender: Contender): Job => ({
    measureMs: async () => {
      await Promise.all(contender.members.map((member) => member.stop()));
      for (const member of contender.members) member.start();
      const leader = await contender.untilLed();
      const load = { clients: 1, seconds: 60, count: COLD_WRITES };
      const { perSecond } = await measureLoad(contender, leader, leader.requestOf("write"), load);
      return (1_000 * COLD_WRITES) / perSecond;
    },
  });
  return [alike<Contender>("etcd", [trivet, etcd])(`the first ${COLD_WRITES} lone writes`, writing)];
}

function putMany(client: EtcdClient, folder: string, count: number): Promise<unknown> {
  return repeat(count / KEYS_AT_ONCE, 1, (batch) => {
    const keys = times(KEYS_AT_ONCE, (nth) => Buffer.from(`${folder}/${batch * KEYS_AT_ONCE + nth}`));
    const success = keys.map((key) => ({ put: { key, value: OBJECT } }));
    return client.call("KV/Txn", TXN_REQUEST.encode({ success } as TxnRequest));
  });
}

async function replay(client: EtcdClient): Promise<void> {
  const watch = client.open("Watch/Watch");
  watch.send(createRequest({ ...below("/pods"), startRevision: 1 }));
  for (let events = 0; events < KEYS;) {
    await once(watch.stream, "data");
    for (const message of watch.messages.splice(0)) events += WATCH_RESPONSE.decode(message).events.length;
  }
  watch.stream.close();
}

function watching(client: EtcdClient): Job {
  const opened = client.watch({ key: Buffer.from("/watched") });
  return async () => {
    const { stream } = await opened;
    await Promise.all([once(stream, "data"), client.put("/watched", VALUE)]);
  };
}
