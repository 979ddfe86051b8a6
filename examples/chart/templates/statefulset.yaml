{{- $name := include "tripod.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "tripod.domain" .) }}
{{- $backup := .Values.backup }}
{{- $s3 := $backup.s3 }}
{{- if and (or $s3.target $s3.endpoint $s3.secret) (or $backup.claim (not (and $s3.target $s3.endpoint $s3.secret))) }}
{{- fail "cannot configure backups: set either backup.claim, or all of backup.s3.target, endpoint and secret" }}
{{- end }}
{{- $isS3Secure := hasPrefix "https://" $s3.endpoint }}
{{- $owned := "name|data-dir|wal-dir|config-file|force-new-cluster|auto-join|enable-auth|enable-v2|auto-compaction-.*|initial-.*|discovery.*|center-members|listen-.*|advertise-client-urls|(peer-)?(cert-file|key-file|trusted-ca-file|client-cert-auth)|.*skip-client-san-verification|backup-(target|name|interval|keep|s3-.*)" }}
{{- range .Values.extraArgs }}
{{- if regexMatch (printf "^--(%s)(=|$)" $owned) . }}
{{- fail (printf "cannot pass %s in extraArgs: the chart controls this flag; see values.yaml" .) }}
{{- end }}
{{- end }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $name) }}
{{- if ne .data.clusterDomain $.Values.clusterDomain }}
{{- fail (printf "cannot change clusterDomain, which is part of the members' addresses: set it to %s" .data.clusterDomain) }}
{{- end }}
{{- end }}
# The list is not in the pod template, so that scaling restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: {{- include "tripod.labels" . | nindent 4 }}
data:
  clusterDomain: {{ quote .Values.clusterDomain }}
  members: {{ include "tripod.members" (list . "%s=https://%s:2380") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tripod.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-members
  # No member is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "tripod.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tripod.selector" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "tripod.pod" . | nindent 6 }}
      topologySpreadConstraints:
        {{- range $key, $policy := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.nodes }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $policy }}
          labelSelector:
            matchLabels: {{- include "tripod.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: tripod
          {{- include "tripod.container" . | nindent 10 }}
          args:
            - serve
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/tripod/data
            - --auto-join
            - --initial-cluster=$(MEMBERS)
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            - --advertise-client-urls=https://{{ $host }}:2379
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- range list "" "peer-" }}
            - --{{ . }}cert-file=/etc/tripod/member/tls.crt
            - --{{ . }}key-file=/etc/tripod/member/tls.key
            - --{{ . }}trusted-ca-file=/etc/tripod/member/ca.crt
            - --{{ . }}client-cert-auth
            {{- end }}
            # The same CA signs the certificates of clients.
            - --peer-cert-allowed-cn=tripod:member
            - --enable-auth
            # The v2 API has no users.
            - --enable-v2=false
            - --auto-compaction-retention={{ .Values.compactionRetention }}
            {{- if or $backup.claim $s3.target }}
            - --backup-target={{ $s3.target | default "/var/backups/tripod" }}
            - --backup-name={{ printf "%s_%s" $name .Release.Namespace | trunc 63 }}
            - --backup-interval={{ $backup.interval }}
            - --backup-keep={{ $backup.keep }}
            {{- end }}
            {{- if $s3.target }}
            - --backup-s3-endpoint={{ $s3.endpoint }}
            - --backup-s3-region={{ $s3.region }}
            - --backup-s3-credentials-file=/etc/tripod/s3/credentials
            {{- end }}
            {{- if $isS3Secure }}
            - --backup-s3-ca-file=/etc/tripod/s3/ca.crt
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MEMBERS
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: members}}
            - {name: ETCDCTL_ENDPOINTS, value: "https://{{ $host }}:2379"}
            {{- include "tripod.rootEnv" . | nindent 12 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # The port opens once the member has joined and loaded its data, for which it has an hour.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 3600
          # Unlike /readyz, this needs no quorum, whose loss a restart would not repair.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tripod}
            - {name: member, mountPath: /etc/tripod/member, readOnly: true}
            - {name: root, mountPath: /etc/tripod/root, readOnly: true}
            {{- if $backup.claim }}
            - {name: backups, mountPath: /var/backups/tripod}
            {{- else if $s3.target }}
            - {name: s3, mountPath: /etc/tripod/s3, readOnly: true}
            {{- end }}
      volumes:
        - name: member
          secret:
            secretName: {{ .Values.tls.memberSecret | default (printf "%s-member" $name) | quote }}
            defaultMode: 0440
        {{- include "tripod.rootVolume" . | nindent 8 }}
        {{- if $backup.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}
        {{- else if $s3.target }}
        - name: s3
          secret:
            secretName: {{ quote $s3.secret }}
            defaultMode: 0440
            # A missing key then stops the pod from starting, instead of failing each backup.
            items:
              - {key: credentials, path: credentials}
              {{- if $isS3Secure }}
              - {key: ca.crt, path: ca.crt}
              {{- end }}
        {{- end }}
  # Claims outlive their pods. Deleting them on a scale-down would let `kubectl scale --replicas=0` delete all data.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- if gt (int .Values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tripod.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tripod.selector" . | nindent 6 }}
{{- end }}
