# Traefik on every box, at ports 80 and 443 of the site address.
apiVersion: v1
kind: ServiceAccount
metadata: { name: trivet-ingress, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:ingress" }
rules:
  - apiGroups: ["", networking.k8s.io, discovery.k8s.io]
    resources: [services, secrets, configmaps, nodes, endpointslices, ingresses, ingressclasses]
    verbs: [get, list, watch]
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: "trivet:ingress" }
roleRef: { kind: ClusterRole, name: "trivet:ingress" }
subjects: [{ kind: ServiceAccount, name: trivet-ingress, namespace: kube-system }]
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: { name: traefik, annotations: { ingressclass.kubernetes.io/is-default-class: "true" } }
spec: { controller: traefik.io/ingress-controller }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: trivet-ingress, namespace: kube-system }
spec:
  selector: { matchLabels: { trivet.local/addon: ingress } }
  template:
    metadata: { labels: { trivet.local/addon: ingress } }
    spec:
      serviceAccountName: trivet-ingress
      priorityClassName: system-node-critical
      tolerations: [{ operator: Exists, effect: NoSchedule }]
      containers:
        - name: traefik
          image: traefik:v3.7
          command:
            - traefik
            - --global.checkNewVersion=false
            - --entryPoints.http.address=:8000
            - --entryPoints.https.address=:8443
            - --entryPoints.https.http.tls
            - --providers.providersThrottleDuration=200ms
            - --providers.kubernetesIngress.ingressEndpoint.publishedService=kube-system/trivet-ingress
          # Use this box's API server. A watch on that of a dead box would hide the failover for half a minute.
          env: [{ name: KUBERNETES_SERVICE_HOST, value: api.trivet }]
          readinessProbe: { tcpSocket: { port: 8000 }, periodSeconds: 3 }
          resources: { requests: { cpu: 100m, memory: 64Mi } }
          securityContext: { runAsUser: 65532, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
---
apiVersion: v1
kind: Service
metadata: { name: trivet-ingress, namespace: kube-system, labels: { trivet.local/addon: ingress } }
spec:
  type: LoadBalancer
  # This keeps the client's address.
  externalTrafficPolicy: Local
  selector: { trivet.local/addon: ingress }
  ports: [{ name: http, port: 80, targetPort: 8000 }, { name: https, port: 443, targetPort: 8443 }]
