import { t } from "tap";
import { describeProblem } from "../../../agent/core/status/problems.ts";
import { type Box, eventually, OWN_DEV, Shop, stepsOf } from "./shop.ts";
import { listOf, podOf, podSpecOf, workloadOf } from "./workloads.ts";

/** Like a real program, this exits when its device fails. A stand-in device never fails, so the test creates a file instead. */
const READER = "until [ -e /tmp/failed ]; do sleep 1; done; exit 1";
const SCALE_LINK = "/dev/serial/by-id/usb-Mettler_Toledo";
/** The stand-ins for serial ports have the device numbers of `/dev/null`, `/dev/zero`, `/dev/full` and `/dev/random`. */
const MINORS = [3, 5, 7, 8];
const WAIT_MS = 90_000;

function readerOf(resource: string, more: object = {}): object {
  return podSpecOf(READER, { resources: { limits: { [`trivet.local/${resource}`]: 1 } } }, more);
}

t.test("devices on a cable", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two] = shop.boxes as [Box, Box];
  two.bootScript = OWN_DEV;
  for (const box of shop.boxes) box.boot("--addons", "devices");
  await one.untilHealthy(2);
  const step = stepsOf(t);

  const plug = (nth: number) => two.run(["mknod", `/dev/ttyUSB${nth}`, "c", "1", `${MINORS[nth]}`]);
  const unplug = (...nths: number[]) => two.run(["rm", ...nths.map((nth) => `/dev/ttyUSB${nth}`)]);
  const linkScale = (nth: number) =>
    two.run(["sh", "-ec", `mkdir -p /dev/serial/by-id; ln -sf ../../ttyUSB${nth} ${SCALE_LINK}`]);
  /** Waits until the pod has the device with the number of `ttyUSB<nth>` at `path`. */
  const untilHas = (pod: string, nth: number, path = `/dev/ttyUSB${nth}`) => {
    const script = "stat -c '%n %T' $TRIVET_SERIAL $TRIVET_SCALE";
    const has = async () => (await one.kubectl(`exec ${pod} -- sh -c`, script)) === `${path} ${MINORS[nth]}`;
    return eventually(`${pod} has ttyUSB${nth}`, has, WAIT_MS);
  };
  const untilOffered = (wanted: RegExp) =>
    one.untilShown("get node shop-2 -o jsonpath={.status.allocatable}", wanted, WAIT_MS);
  const untilProblem = (wanted: RegExp) => {
    const has = async () => (await one.status()).problems.some((each) => wanted.test(describeProblem(each)));
    return eventually(`status shows ${wanted}`, async () => (await has()) ?? false, WAIT_MS);
  };
  const countCreated = async (app: string) =>
    (await one.kubectl("get events --field-selector reason=SuccessfulCreate")).split(`pod: ${app}-`).length -
    1;

  await step("a scanner that returns under another name gets a new pod, and status says so", async (t) => {
    await plug(0);
    await one.apply(listOf(workloadOf("Deployment", "scanner", readerOf("serial"))));
    await untilHas("deployment/scanner", 0);
    await unplug(0);
    await one.kubectl("exec deployment/scanner -- touch /tmp/failed");
    await untilProblem(/^shop-2: The pod default\/scanner-\S+ holds \/dev\/ttyUSB0, .* will be replaced/);
    await t.rejects(one.trivet("status", "--check"), { code: 3, stdout: /default\/scanner-/ });

    await untilProblem(/^The pod default\/scanner-\S+ is waiting for a free trivet.local\/serial\./);
    for (const box of shop.boxes)
      await t.rejects(box.trivet("status", "--check"), { code: 3, stdout: /scanner-\S+ is waiting/ });

    await plug(1);
    await untilHas("deployment/scanner", 1);
    await one.untilHealthy(2);
    await t.resolves(one.trivet("status", "--check"));
    t.equal(await countCreated("scanner"), 2, "the pod was replaced only once");
  });

  await step("a scale is not also a serial port, even if a pod already has it as one", async (t) => {
    await linkScale(1);
    await one.apply(listOf(workloadOf("Deployment", "scale", readerOf("scale"))));
    // The second key is an operator's mistake: it names the same device again.
    const keys = ["--from-literal=scale=/dev/serial/by-id/usb-Mettler*", "--from-literal=twin=/dev/ttyUSB1"];
    await one.kubectl("create -n kube-system configmap weighing", ...keys);
    await one.kubectl("label -n kube-system configmap weighing trivet.local/devices=true");
    const pods = await one.untilShown("get pods", /^scale-.* Running /m, WAIT_MS);
    t.match(pods, /^scanner-.* Pending /m);
    t.notMatch(pods, /^scanner-.* (?:Running|Terminating) /m, "the scanner's pod has ended first");
    await untilHas("deployment/scale", 1, SCALE_LINK);
    t.notMatch(await untilOffered(/scale":"1".*serial":"0"/), "twin");
    await plug(0);
    await untilHas("deployment/scanner", 0);
    t.equal(await countCreated("scanner"), 3);
  });

  await step("a pod follows its link to another device, although it does not exit", async (t) => {
    await unplug(1);
    await plug(2);
    await linkScale(2);
    await untilHas("deployment/scale", 2, SCALE_LINK);
    t.equal(await countCreated("scale"), 2);
    await one.kubectl("delete deployment/scale deployment/scanner --cascade=foreground");
    await one.kubectl("delete -n kube-system configmap weighing");
  });

  await step("a DaemonSet's pod is replaced, but a bare or pinned pod is only named", async (t) => {
    await plug(3);
    await untilOffered(/serial":"3"/);
    const there = { nodeSelector: { "kubernetes.io/hostname": "shop-2" } };
    await one.apply(
      listOf(
        podOf("bare", readerOf("serial")),
        workloadOf("DaemonSet", "daemon", readerOf("serial", there)),
        workloadOf("Deployment", "pinned", readerOf("serial", { nodeName: "shop-2" })),
      ),
    );
    await one.untilShown("get pods", /(?: Running .*){3}/s, WAIT_MS);
    await unplug(0, 2, 3);
    await untilProblem(/default\/daemon-\S+ is waiting/);
    await untilProblem(/default\/bare holds .* Recreate the pod/);
    await untilProblem(/default\/pinned-\S+ holds .* Recreate the pod/);
    t.match(await one.kubectl("get pods"), /^bare .* Running .*^pinned-\S+ +1\/1 +Running /ms);
    t.equal(await countCreated("pinned"), 1);
  });
});
