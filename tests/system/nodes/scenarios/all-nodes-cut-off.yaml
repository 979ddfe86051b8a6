# Drop the packets of all nodes to port 6443 for two minutes. The toleration shortens the default of five.
# Expected: the pod stays, because nothing is evicted while no node is ready.
apiVersion: v1
kind: Pod
metadata: {name: patient}
spec:
  tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 20}]
  containers: [{name: main, image: busybox, command: [sleep, "3000"]}]
