# Storage pass-through: gives a pod a whole disk of shop-1 as /dev/disk. This needs no add-on. Set the path of your disk below.
apiVersion: v1
kind: PersistentVolume
metadata: { name: recordings }
spec:
  local:
    path: /dev/disk/by-id/usb-YOUR-DISK
  volumeMode: Block
  accessModes: [ReadWriteOnce]
  capacity: { storage: 1Ti }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [shop-1] }] }] }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: recordings }
spec: { volumeName: recordings, storageClassName: "", volumeMode: Block, accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Ti } } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: recorder }
spec:
  # Only one pod can have the device at a time.
  strategy: { type: Recreate }
  selector: { matchLabels: { app: recorder } }
  template:
    metadata: { labels: { app: recorder } }
    spec:
      securityContext: { runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: recorder
          image: busybox:1.37
          command: [sleep, infinity]
          volumeDevices: [{ name: disk, devicePath: /dev/disk }]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumes: [{ name: disk, persistentVolumeClaim: { claimName: recordings } }]
