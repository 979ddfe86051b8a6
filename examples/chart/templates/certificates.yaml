{{- $tls := .Values.tls }}
{{- if or $tls.memberSecret $tls.rootSecret }}
{{- if or $tls.clients (not (and $tls.memberSecret $tls.rootSecret)) }}
{{- fail "cannot use your own certificates: set both tls.memberSecret and tls.rootSecret, and leave tls.clients empty" }}
{{- end }}
{{- else }}
{{- /* Each Secret is generated once, and read back by later upgrades. */}}
{{- $name := include "tripod.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $days := 3650 }}
{{- $ca := dict }}
{{- with lookup "v1" "Secret" $namespace (printf "%s-ca" $name) }}
{{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
{{- if lookup "v1" "Secret" $namespace (printf "%s-member" $name) }}
{{- fail (printf "cannot issue certificates: the Secret %s-ca is missing; restore it, or set tls.memberSecret and tls.rootSecret" $name) }}
{{- end }}
{{- $ca = genCA "Tripod CA" $days }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  labels: {{- include "tripod.labels" . | nindent 4 }}
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- $service := printf "%s.%s" $name $namespace }}
{{- $hosts := list (printf "*.%s" (include "tripod.domain" .)) $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost" }}
{{- $subjects := dict "member" (dict "user" "tripod:member" "hosts" $hosts) }}
{{- range append $tls.clients "root" }}
{{- $_ := set $subjects (printf "client-%s" .) (dict "user" . "hosts" list) }}
{{- end }}
{{- range $suffix, $subject := $subjects }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "tripod.labels" $ | nindent 4 }}
data:
  {{- with lookup "v1" "Secret" $namespace (printf "%s-%s" $name $suffix) }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $issued := genSignedCert $subject.user nil $subject.hosts $days $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $issued.Cert }}
  tls.key: {{ b64enc $issued.Key }}
  {{- end }}
{{- end }}
{{- end }}
