# Each key becomes the resource trivet.local/KEY. To offer more devices, create another ConfigMap in kube-system with this label.
# A device that both match belongs to that other ConfigMap.
apiVersion: v1
kind: ConfigMap
metadata: { name: trivet-devices, namespace: kube-system, labels: { trivet.local/devices: "true" } }
data:
  serial: /dev/ttyUSB* /dev/ttyACM*
  printer: /dev/usb/lp*
  camera: /dev/video*
  dri: /dev/dri/renderD*
  coral: /dev/apex_*
  hailo: /dev/hailo*
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "trivet:devices" }
rules:
  - { apiGroups: [""], resources: [configmaps, pods], verbs: [list, watch] }
  - { apiGroups: [""], resources: [pods], verbs: [delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: "trivet:devices" }
roleRef: { kind: ClusterRole, name: "trivet:devices" }
subjects: [{ kind: User, name: "trivet:addons" }]
