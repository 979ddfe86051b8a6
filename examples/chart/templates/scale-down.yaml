# Refuses a rollout that would take the quorum, since the StatefulSet ignores unready pods of lower ordinals. Then
# removes surplus members while they still run. It is part of every release,
# because a rollback runs the hooks of the release that it returns to.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "tripod.name" . }}-scale-down
  labels: {{- include "tripod.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "tripod.labels" . | nindent 8 }}
    spec:
      {{- include "tripod.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: retain
          {{- include "tripod.container" . | nindent 10 }}
          args:
            - ctl
            - --endpoints={{ include "tripod.members" (list . "https://%[2]s:2379") }}
            - --command-timeout=15s
            - member
            - retain
            - --before-restarts
            - --peer-urls={{ include "tripod.members" (list . "https://%[2]s:2380") }}
          env: {{- include "tripod.rootEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: root, mountPath: /etc/tripod/root, readOnly: true}
      volumes: {{- include "tripod.rootVolume" . | nindent 8 }}
