import { describeBoxState, formatPrograms, type KubernetesReport } from "../services/kubernetes/report.ts";

/** The pods, programs and volumes of each Kubernetes node. */
export function Kubernetes({
  report,
}: {
  readonly report: KubernetesReport | null | undefined;
}): preact.JSX.Element | null {
  if (!report) return null;
  return (
    <section class="wide">
      <h2>Kubernetes: {report.health}</h2>
      <div class="scrolls">
        <table>
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">State</th>
              <th scope="col">Version</th>
              <th scope="col" class="number">
                Pods
              </th>
              <th scope="col" class="rest">
                Runs
              </th>
              <th scope="col" class="rest" title="Pods that use these volumes can run only on this box">
                Volumes
              </th>
            </tr>
          </thead>
          <tbody>
            {report.boxes.map((box) => (
              <tr key={box.name}>
                <th scope="row">
                  <span class={`dot ${box.isReady ? "" : "down"}`} />
                  {box.name}
                </th>
                <td class={box.isReady ? "" : "bad"}>{describeBoxState(box)}</td>
                <td>{box.version || "–"}</td>
                <td class="number">{box.isUp ? box.pods : "–"}</td>
                <td class="rest">{formatPrograms(box) || "–"}</td>
                <td class="rest">{box.volumes.join(", ") || "–"}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      <p class="soft note">Add-ons: {report.addons.join(", ") || "none"}</p>
    </section>
  );
}
