# Each API server passes requests for metrics to agent/kubernetes/addons/metrics.ts, on the loopback interface of its own box.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:metrics" }
rules:
  - { apiGroups: [""], resources: [nodes, pods], verbs: [list] }
  - { apiGroups: [""], resources: [nodes/stats], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: "trivet:metrics" }
roleRef: { kind: ClusterRole, name: "trivet:metrics" }
subjects: [{ kind: User, name: "trivet:addons" }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:metrics-reader", labels: { rbac.authorization.k8s.io/aggregate-to-view: "true" } }
rules: [{ apiGroups: [metrics.k8s.io], resources: [nodes, pods], verbs: [get, list] }]
---
apiVersion: v1
kind: Service
metadata: { name: trivet-metrics, namespace: kube-system }
spec: { type: ExternalName, externalName: 127.0.0.1 }
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: { name: v1beta1.metrics.k8s.io }
spec:
  group: metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: { name: trivet-metrics, namespace: kube-system, port: 10260 }
  insecureSkipTLSVerify: true
