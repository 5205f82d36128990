# Logs the codes of a serial barcode scanner. The pod runs on the box that has the scanner. First run: trivet addon enable devices
apiVersion: apps/v1
kind: Deployment
metadata: { name: scanner }
spec:
  # Only one pod can have the device at a time.
  strategy: { type: Recreate }
  selector: { matchLabels: { app: scanner } }
  template:
    metadata: { labels: { app: scanner } }
    spec:
      securityContext: { runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: scanner
          image: busybox:1.37
          command: [sh, -c, 'exec cat "$TRIVET_SERIAL"']
          resources: { limits: { trivet.local/serial: 1 } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
