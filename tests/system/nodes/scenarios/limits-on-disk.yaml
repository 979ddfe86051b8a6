# The pod writes ten times its storage limit.
# Expected: within three minutes, it is Failed with the reason Evicted.
apiVersion: v1
kind: Pod
metadata: {name: hog}
spec:
  volumes: [{name: d, emptyDir: {sizeLimit: 5Mi}}]
  containers:
  - name: main
    image: busybox
    command: [sh, -c, "dd if=/dev/zero of=/d/big bs=1M count=50; sleep 3000"]
    resources: {limits: {ephemeral-storage: 5Mi}}
    volumeMounts: [{name: d, mountPath: /d}]
