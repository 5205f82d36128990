import { NEWER_ETCD, pathOf } from "../harness/programs.ts";
import { type Box, Shop } from "../system/kubernetes/shop.ts";

/** Where Kubernetes keeps its objects. Each box has one member, which its own API server uses. */
interface Datastore {
  readonly name: string;
  /** The program that stores the objects. */
  readonly program: string;
  /** Boots one of the shop's boxes, with these flags for the agent. */
  boot(box: Box, shop: Shop, flags: readonly string[]): void;
}

const ETCD_URL = "http://127.0.0.1:2379";

export const DATASTORES: readonly Datastore[] = [
  { name: "Trivet", program: "agent", boot: (box, _, flags) => box.boot(...flags) },
  {
    name: "etcd",
    program: "etcd",
    // The agents still set up and run Kubernetes. etcd has their priority, its default settings, and no TLS.
    boot(box, { boxes }, flags) {
      const peerOf = ({ address }: Box): string => `http://${address}:2380`;
      box.bootScript = [
        `${pathOf(NEWER_ETCD)} --name ${box.name} --data-dir /var/lib/etcd`,
        `--listen-client-urls ${ETCD_URL} --advertise-client-urls ${ETCD_URL}`,
        `--listen-peer-urls ${peerOf(box)} --initial-advertise-peer-urls ${peerOf(box)}`,
        `--initial-cluster ${boxes.map((each) => `${each.name}=${peerOf(each)}`).join()} 2> /var/log/etcd.log &`,
      ].join(" ");
      box.boot("--kubernetes-datastore", ETCD_URL, ...flags);
    },
  },
];

/** Runs `measure` on three healthy boxes with each datastore. The shops run one after the other, because each keeps two cores busy. */
export async function onDatastores<Figures>(
  datastores: readonly Datastore[],
  flags: readonly string[],
  measure: (shop: Shop, datastore: Datastore) => Promise<Figures>,
): Promise<readonly Figures[]> {
  const measured: Figures[] = [];
  for (const datastore of datastores) {
    const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
    try {
      for (const box of shop.boxes) datastore.boot(box, shop, flags);
      await shop.boxes[0]?.untilHealthy(3);
      measured.push(await measure(shop, datastore));
    } finally {
      await shop.close();
    }
  }
  return measured;
}
