{{- $secret := .Values.tlsSecret | default (print .Release.Name "-tls") -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  annotations:
    ingress.tripod.io/ssl-redirect: "true"
spec:
  tls:
    - { hosts: [{{ .Values.host | quote }}], secretName: {{ $secret }} }
  rules:
    - host: {{ .Values.host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ .Release.Name }}-web, port: { name: http } }
{{- if not .Values.tlsSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  annotations:
    host: {{ .Values.host | quote }}
type: kubernetes.io/tls
{{- /* An upgrade keeps the certificate, which clients already trust. */}}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- if eq (dig "metadata" "annotations" "host" "" $existing) .Values.host }}
data: {{ toJson $existing.data }}
{{- else }}
{{- $pair := genSelfSignedCert .Values.host nil (list .Values.host) 365 }}
data:
  tls.crt: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
{{- end }}
{{- end }}
