# Each API server passes requests for metrics to agent/privileged/addons/metrics.ts, on the loopback interface of its own box.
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
---
# Each API server checks only its own box, but writes the result into the APIService, which all of them obey. Without this policy, a box whose
# program is down or still starting would keep turning metrics off on the others.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: trivet-metrics }
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [apiregistration.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [apiservices/status]
        resourceNames: [v1beta1.metrics.k8s.io]
  validations:
    - expression: object.status.?conditions.orValue([]).all(c, c.?reason.orValue('') != 'FailedDiscoveryCheck')
      message: "The add-on metrics is down on this box, but may work on others. See: journalctl -u trivet-kube@addons"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: trivet-metrics }
spec: { policyName: trivet-metrics, validationActions: [Deny] }
