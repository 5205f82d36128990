# The permissions of agent/privileged/addons/network-policy.ts.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:network-policy" }
rules:
  - { apiGroups: ["", networking.k8s.io], resources: [pods, namespaces, networkpolicies], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: "trivet:network-policy" }
roleRef: { kind: ClusterRole, name: "trivet:network-policy" }
subjects: [{ kind: User, name: "trivet:addons" }]
