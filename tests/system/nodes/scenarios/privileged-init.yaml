# Only the init container is privileged.
# Expected: the pod runs.
apiVersion: v1
kind: Pod
metadata: {name: tuned}
spec:
  initContainers: [{name: tune, image: busybox, command: ["true"], securityContext: {privileged: true}}]
  containers: [{name: main, image: busybox, command: [sleep, "3000"]}]
