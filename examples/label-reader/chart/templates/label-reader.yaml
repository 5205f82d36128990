apiVersion: apps/v1
kind: Deployment
metadata: { name: label-reader }
spec:
  {{- if .Values.gpu }}
  # Only one pod can have the device at a time.
  strategy: { type: Recreate }
  {{- end }}
  selector:
    matchLabels: { app: label-reader }
  template:
    metadata:
      labels: { app: label-reader }
    spec:
      securityContext: { runAsUser: 1000 }
      containers:
        - name: reader
          image: {{ .Values.image }}
          command: [node, /app/read.mjs]
          env:
            - { name: SITE, value: "${site}" }
          resources:
            requests: { memory: 400Mi }
            limits:
              memory: 768Mi
              {{- if .Values.gpu }}
              nvidia.com/gpu: 1
              {{- end }}
          # The program listens once it has loaded the model.
          readinessProbe:
            tcpSocket: { port: 8080 }
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata: { name: label-reader }
spec:
  type: NodePort
  selector: { app: label-reader }
  ports:
    - { port: 80, targetPort: 8080, nodePort: {{ .Values.nodePort }} }
