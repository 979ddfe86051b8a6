{{- $labels := include "shop.labels" (list . "web") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-web
spec:
  # The autoscaler owns `replicas`.
  selector:
    matchLabels: {{ $labels }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  template:
    metadata:
      labels: {{ $labels }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/config.yaml") . | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      securityContext: {{ include "shop.podSecurity" . }}
      initContainers:
        # A sidecar, so that pages are served even while the database is down.
        - name: register
          image: {{ .Values.redis.image }}
          restartPolicy: Always
          command:
            - sh
            - -c
            - |
              trap exit TERM
              until timeout 5 redis-cli -e -h {{ .Release.Name }}-redis sadd web-pods "$HOSTNAME"; do sleep 1; done
              sleep infinity & wait
          resources:
            # The autoscaler needs a CPU request on every running container.
            requests: { cpu: 1m, memory: 8Mi }
          securityContext: {{ include "shop.containerSecurity" . }}
      containers:
        - name: nginx
          image: {{ .Values.web.image }}
          command: [nginx, -e, stderr, -c, /etc/shop/nginx.conf]
          ports:
            - { name: http, containerPort: 8080 }
          readinessProbe:
            httpGet: { path: /, port: http }
            periodSeconds: 2
            timeoutSeconds: 10
          lifecycle:
            # Keep serving until every node has stopped sending requests to this pod.
            preStop:
              sleep: { seconds: 10 }
          resources:
            requests: { cpu: {{ .Values.web.cpuRequest }}, memory: 32Mi }
            limits: { memory: 128Mi }
          securityContext: {{ include "shop.containerSecurity" . }}
          volumeMounts:
            - { name: config, mountPath: /etc/shop }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: {{ .Release.Name }}-web }
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-web
spec:
  selector: {{ $labels }}
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-web
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ .Release.Name }}-web }
  minReplicas: {{ .Values.web.minReplicas }}
  maxReplicas: {{ .Values.web.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: {{ .Values.web.targetCPUPercent }} }
  behavior:
    scaleDown:
      stabilizationWindowSeconds: {{ .Values.web.scaleDownWindowSeconds }}
