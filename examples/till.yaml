# A small shop in Kubernetes. Sales are stored in Trivet's SQL, so they survive the loss of any pod or box.
#
# docs/tutorial.md installs it at the sites of a fleet. On a cluster without a fleet, create its access token yourself:
#
#   trivet token create till --role writer | trivet kubectl create secret generic trivet-access-writer --from-file=token=/dev/stdin
#   trivet kubectl apply -f till.yaml
#   curl -X PUT -d 250,420 http://ANY-BOX:30080/sales/receipt-1    # records a receipt with two lines; safe to retry
#   curl http://ANY-BOX:30080/sales                                # {"sales":1,"cents":670}
apiVersion: v1
kind: ConfigMap
metadata: { name: till }
data:
  till.mjs: |
    import { readFileSync } from "node:fs";
    import { createServer } from "node:http";
    import { text } from "node:stream/consumers";

    // sql.trivet reaches the agent on the pod's own box. An app with an image of its own would use a driver: see docs/sql.md.
    async function transaction(...statements) {
      const answer = await fetch("https://sql.trivet/db/request?transaction&associative", {
        method: "POST",
        headers: {
          authorization: `Bearer ${readFileSync("/secret/token", "utf8").trim()}`,
          "content-type": "application/json",
        },
        body: JSON.stringify(statements),
        signal: AbortSignal.timeout(15_000),
      });
      const { error, results = [] } = await answer.json();
      // A transaction stops at its first error.
      const result = results.at(-1);
      if (error ?? result.error) throw new Error(error ?? result.error);
      return result.rows?.[0];
    }

    async function serve(request) {
      if (request.method === "GET" && request.url === "/sales")
        return [200, await transaction("SELECT count(*) AS sales, total(cents) AS cents FROM sale")];
      const receipt = /^\/sales\/([\w-]{1,64})$/.exec(request.url)?.[1];
      if (request.method !== "PUT" || !receipt) return [404, { error: "GET /sales, or PUT /sales/RECEIPT" }];
      const body = await text(request);
      if (!/^\d{1,9}(,\d{1,9}){0,99}$/.test(body)) return [400, { error: "The body must list cents, such as 250,420." }];
      const lines = body.split(",").map(Number);
      // The receipt and its lines are stored together or not at all. A retry changes nothing.
      await transaction(
        ["INSERT INTO sale VALUES (?, ?) ON CONFLICT DO NOTHING", receipt, lines.reduce((sum, cents) => sum + cents)],
        ...lines.map((cents, nth) => ["INSERT INTO sale_line VALUES (?, ?, ?) ON CONFLICT DO NOTHING", receipt, nth, cents]),
      );
      return [200, { receipt, footer: process.env.FOOTER }];
    }

    await transaction(
      "CREATE TABLE IF NOT EXISTS sale (receipt TEXT PRIMARY KEY, cents INTEGER NOT NULL)",
      "CREATE TABLE IF NOT EXISTS sale_line (receipt TEXT REFERENCES sale ON DELETE CASCADE, line INTEGER, cents INTEGER NOT NULL, PRIMARY KEY (receipt, line))",
    );
    createServer(async (request, response) => {
      const [status, body] = await serve(request).catch((error) => [503, { error: error.message }]);
      response.writeHead(status, { "content-type": "application/json" }).end(`${JSON.stringify(body)}\n`);
    }).listen(8080);
    process.on("SIGTERM", () => process.exit());
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: till }
spec:
  replicas: 2
  selector:
    matchLabels: { app: till }
  template:
    metadata:
      labels: { app: till }
    spec:
      securityContext: { runAsUser: 1000 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: till }
      containers:
        - name: till
          image: node:26-alpine
          command: [node, /program/till.mjs]
          env:
            - { name: FOOTER, value: "Thank you!" }
            # The certificate of sql.trivet is signed by the Kubernetes CA.
            - { name: NODE_EXTRA_CA_CERTS, value: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt }
          readinessProbe:
            tcpSocket: { port: 8080 }
            periodSeconds: 2
          volumeMounts:
            - { name: program, mountPath: /program }
            - { name: secret, mountPath: /secret }
      volumes:
        - name: program
          configMap: { name: till }
        - name: secret
          secret: { secretName: trivet-access-writer }
---
apiVersion: v1
kind: Service
metadata: { name: till }
spec:
  type: NodePort
  selector: { app: till }
  ports:
    - { port: 80, targetPort: 8080, nodePort: 30080 }
