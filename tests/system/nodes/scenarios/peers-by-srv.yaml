# Run `kubectl exec db-0 -- nslookup -type=srv db.default.svc.cluster.local`.
# Expected: one record for db-0 and one for db-1, as with CoreDNS. Databases find their peers this way.
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{name: main, port: 80}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: busybox, command: [sleep, "3000"]}]}
