# The sidecar of a pod that never restarts fails once.
# Expected: the sidecar is restarted, the main container exits with code 0, and the pod is Succeeded.
apiVersion: v1
kind: Pod
metadata: {name: work}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 2
  volumes: [{name: d, emptyDir: {}}]
  initContainers:
  - name: side
    image: busybox
    restartPolicy: Always
    command: [sh, -c, "[ -e /d/once ] && exec sleep 3000; touch /d/once; sleep 8; exit 1"]
    volumeMounts: [{name: d, mountPath: /d}]
  containers: [{name: main, image: busybox, command: [sleep, "30"]}]
