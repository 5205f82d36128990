# The permissions of agent/privileged/addons/load-balancer.ts.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:load-balancer" }
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: "trivet:load-balancer" }
roleRef: { kind: ClusterRole, name: "trivet:load-balancer" }
subjects: [{ kind: User, name: "trivet:addons" }]
