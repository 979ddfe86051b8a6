apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      serviceAccountName: shop
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 0
      initContainers:
      {{- range .Values.initContainers }}
      - {name: {{ . }}, image: "busybox:1", command: ["true"]}
      {{- end }}
      containers:
      - name: shop
        image: "shop:1"
        env:
        {{- range .Values.env }}
        - {name: {{ . }}, value: ""}
        {{- end }}
        {{- if .Values.probe }}
        livenessProbe: {httpGet: {path: /healthz, port: 80}, initialDelaySeconds: 0}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {selector: {app: shop}, ports: [{port: 80}]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: shop}]
{{- if .Values.settings }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {mode: fast}
{{- end }}
