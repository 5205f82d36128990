apiVersion: v1
kind: Secret
metadata: { name: menu }
data:
  PASSWORD: {{ .Values.password | b64enc | quote }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data
  annotations: { helm.sh/hook: pre-install, helm.sh/hook-weight: "-1" }
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 10Mi } }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: cache{{ with .Values.storageClass }}-{{ . }}{{ end }} }
spec:
  {{- with .Values.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 10Mi } }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  annotations: { helm.sh/hook: "pre-install,pre-upgrade" }
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: migrate
          image: {{ .Values.image }}
          command: [sh, -c, {{ .Values.migration | quote }}]
          volumeMounts: [{ name: data, mountPath: /data }]
      volumes: [{ name: data, persistentVolumeClaim: { claimName: data } }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: menu }
spec:
  selector: { matchLabels: { app: menu } }
  template:
    metadata: { labels: { app: menu } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: menu
          image: {{ .Values.image }}
          command: [sh, -c, {{ printf "echo $(cat /version) $PASSWORD ${CURRENCY} > /data/index.html; %s" .Values.server | quote }}]
          env: [{ name: CURRENCY, value: "${values.currency}" }]
          envFrom: [{ secretRef: { name: menu } }]
          resources: { limits: { memory: {{ .Values.memory }} } }
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          volumeMounts: [{ name: data, mountPath: /data }, { name: cache, mountPath: /cache }]
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data } }
        - { name: cache, persistentVolumeClaim: { claimName: cache{{ with .Values.storageClass }}-{{ . }}{{ end }} } }
---
apiVersion: v1
kind: Service
metadata: { name: menu }
spec:
  type: NodePort
  selector: { app: menu }
  ports: [{ port: 80, targetPort: 8080, nodePort: 30081 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: menu }
spec:
  rules:
    - host: "menu.${site}.shop.example"
      http:
        paths: [{ path: /, pathType: Prefix, backend: { service: { name: menu, port: { number: 80 } } } }]
