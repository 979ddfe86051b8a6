# Kill the containerd that the agent of node a has started, then apply.
# Expected: containerd is restarted, and the pod runs.
apiVersion: v1
kind: Pod
metadata: {name: afterwards}
spec:
  nodeName: a
  containers: [{name: main, image: busybox, command: [sleep, "3000"]}]
