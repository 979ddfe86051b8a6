# Power off the pod's node. Once it is NotReady, run
# `kubectl taint node NODE node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`.
# Expected: single-0 runs on another node within a minute.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: single}
spec:
  selector: {matchLabels: {app: single}}
  template:
    metadata: {labels: {app: single}}
    spec: {containers: [{name: main, image: busybox, command: [sleep, "3000"]}]}
