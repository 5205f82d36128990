apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: menu, namespace: shop }
spec:
  replicas: {{ .Values.replicas | default 2 }}
  progressDeadlineSeconds: 60
  selector: { matchLabels: { app: menu } }
  template:
    metadata: { labels: { app: menu } }
    spec:
      terminationGracePeriodSeconds: 6
      topologySpreadConstraints:
        - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: { matchLabels: { app: menu } } }
      containers:
        - name: web
          image: {{ .Values.image }}
          command: [sh, -c, "mkdir /www; echo $(cat /version) $currency > /www/index.html; exec {{ .Values.server | default "httpd" }} -f -p 0.0.0.0:8080 -h /www"]
          envFrom: [{ secretRef: { name: trivet-app-menu } }]
          readinessProbe: { httpGet: { port: 8080 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: menu, namespace: shop }
spec: { type: NodePort, selector: { app: menu }, ports: [{ port: 80, targetPort: 8080, nodePort: 30080 }] }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: menu, namespace: shop }
spec: { minAvailable: 1, selector: { matchLabels: { app: menu } } }
---
apiVersion: shop.example/v1
kind: Dish
metadata: { name: {{ .Values.dish }}, namespace: shop }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: {{ .Values.dish }}, namespace: shop }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: ledger, namespace: shop }
spec:
  selector: { matchLabels: { app: ledger } }
  template:
    metadata: { labels: { app: ledger } }
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{ name: ledger, image: "{{ .Values.image }}", command: [{{ .Values.server | default "sleep" | quote }}, "86400"] }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: by-hand, namespace: shop }
