# Stop the agent of the pod's node for 15 seconds, and start it again.
# Expected: the pod's log stays empty, because DNS and the API remain reachable.
apiVersion: v1
kind: Pod
metadata: {name: asker}
spec:
  containers:
  - name: main
    image: busybox
    command:
    - sh
    - -c
    - |
      while sleep 1; do
        nslookup -timeout=2 kubernetes.default.svc.cluster.local >/dev/null 2>&1 || echo no names
        nc -w 3 $KUBERNETES_SERVICE_HOST 443 </dev/null >/dev/null 2>&1 || echo no API
      done
