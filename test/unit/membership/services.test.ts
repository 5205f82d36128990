import t from "tap";
import { Services } from "../../../agent/core/status/service.ts";

t.test("Services files presence and status under each service's name", async (t) => {
  const services = new Services();
  services.add("busy", { presence: () => ({ jobs: 1 }), status: () => ({ jobs: 3 }) });
  services.add("idle", { presence: () => null, status: () => null });
  services.add("listener", { urls: { etcd: "http://127.0.0.1:2379" } });
  t.strictSame(services.presence(), { busy: { jobs: 1 } });
  t.strictSame(services.status(), { busy: { jobs: 3 }, idle: null });
  t.strictSame(services.urls, { api: null, https: null, etcd: "http://127.0.0.1:2379" });
});

t.test("Services.leaveWith() lets each service prepare the departure, or refuse it", async (t) => {
  const steps: string[] = [];
  const leave = async (): Promise<void> => void steps.push("leave");
  const services = new Services();
  services.add("indifferent", {});
  services.add("draining", {
    async leaveWith(leave) {
      steps.push("drain");
      await leave();
      steps.push("stop");
    },
  });
  await services.leaveWith(leave);
  t.strictSame(steps.splice(0), ["drain", "leave", "stop"]);
  services.add("refusing", { leaveWith: () => Promise.reject(new Error("not now")) });
  await t.rejects(services.leaveWith(leave), /not now/);
  t.strictSame(steps, []);
});
