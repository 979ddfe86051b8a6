{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "tripod.name" . }}
  labels: {{ merge (dict) .Values.monitoring.labels (include "tripod.labels" . | fromYaml) | toJson }}
spec:
  # The alerts in docs/alerts.yaml expect the job "tripod".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "tripod.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {port: metrics, interval: {{ .Values.monitoring.interval }}}
{{- end }}
