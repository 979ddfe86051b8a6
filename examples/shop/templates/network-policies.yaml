{{- $web := include "shop.labels" (list . "web") -}}
{{- $redis := include "shop.labels" (list . "redis") -}}
# This applies to every pod, so install the chart in a namespace of its own.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-default-deny
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-web
spec:
  podSelector:
    matchLabels: {{ $web }}
  policyTypes: [Ingress, Egress]
  ingress:
    # The Ingress controller connects from the nodes, which no pod selector matches.
    - ports: [{ port: http }]
  egress:
    - to: [{ podSelector: { matchLabels: {{ $redis }} } }]
      ports: [{ port: 6379 }]
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-redis
spec:
  podSelector:
    matchLabels: {{ $redis }}
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: {{ $web }} } }]
      ports: [{ port: redis }]
