# Shows an NVIDIA GPU, which has not been tried with a real one. On its box, install NVIDIA's driver and container toolkit, and run:
#
#   nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml
#   trivet addon enable gpu
apiVersion: apps/v1
kind: Deployment
metadata: { name: gpu }
spec:
  # Only one pod can have the device at a time.
  strategy: { type: Recreate }
  selector: { matchLabels: { app: gpu } }
  template:
    metadata: { labels: { app: gpu } }
    spec:
      securityContext: { runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: gpu
          image: debian:13-slim
          command: [nvidia-smi, --loop=60]
          resources: { limits: { nvidia.com/gpu: 1 } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
