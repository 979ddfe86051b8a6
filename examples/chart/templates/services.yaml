apiVersion: v1
kind: Service
metadata:
  name: {{ include "tripod.name" . }}
  labels: {{- include "tripod.labels" . | nindent 4 }}
spec:
  selector: {{- include "tripod.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tripod.name" . }}-members
  labels: {{- include "tripod.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "tripod.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
