{{/* The name of the StatefulSet and of the client Service, and the prefix of all other names. */}}
{{- define "tripod.name" -}}
{{- $name := ternary .Release.Name (printf "%s-tripod" .Release.Name) (contains "tripod" .Release.Name) -}}
{{- /* A pod's revision label is the name and 11 more characters. */ -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "cannot name objects %q: choose a release name that starts with a letter, has no dots and is at most 45 characters long" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "tripod.labels" -}}
app.kubernetes.io/name: tripod
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of the members' pods. The hook's pod must not match them. */}}
{{- define "tripod.selector" -}}
{{ include "tripod.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* The DNS domain of the members' pods. */}}
{{- define "tripod.domain" -}}
{{ include "tripod.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes the root context and a format of the pod's name and host. Lists the members with commas. */}}
{{- define "tripod.members" -}}
{{- $root := first . -}}
{{- $members := list -}}
{{- range until (int $root.Values.replicas) -}}
{{- $pod := printf "%s-%d" (include "tripod.name" $root) . -}}
{{- $members = append $members (printf (last $) $pod (printf "%s.%s" $pod (include "tripod.domain" $root))) -}}
{{- end -}}
{{- join "," $members -}}
{{- end }}

{{/* What the pods of the members and of the hook have in common. */}}
{{- define "tripod.pod" -}}
automountServiceAccountToken: false
# A Service named etcd would set variables that look like flags.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "tripod.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Root's certificate, and the variables with which `etcdctl` finds it. */}}
{{- define "tripod.rootVolume" -}}
- name: root
  secret:
    secretName: {{ .Values.tls.rootSecret | default (printf "%s-client-root" (include "tripod.name" .)) | quote }}
    defaultMode: 0440
{{- end }}

{{- define "tripod.rootEnv" -}}
- {name: ETCDCTL_CACERT, value: /etc/tripod/root/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/tripod/root/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/tripod/root/tls.key}
{{- end }}
