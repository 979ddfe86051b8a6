# Fields that must either take effect or keep the pod from running.
# Expected for the pod `fields`: group 3000, a memory limit of 67108864, the token on tmpfs, the hostname
# h.s.default.svc.cluster.local, and Ready=False because of the sidecar. After `kubectl set image`, the new image runs.
# Expected for the pods `profile` and `sysctl`: they do not run.
apiVersion: v1
kind: Pod
metadata: {name: fields}
spec:
  hostname: h
  subdomain: s
  setHostnameAsFQDN: true
  resources: {limits: {memory: 64Mi}}
  initContainers: [{name: side, image: busybox, command: [sleep, "3000"], restartPolicy: Always, readinessProbe: {tcpSocket: {port: 1}}}]
  containers:
  - name: main
    image: busybox
    securityContext: {runAsGroup: 3000}
    command: [sh, -c, "id -g; cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes; grep serviceaccount /proc/mounts; hostname; sleep 3000"]
---
apiVersion: v1
kind: Pod
metadata: {name: profile}
spec:
  securityContext: {appArmorProfile: {type: Localhost, localhostProfile: none-such}}
  containers: [{name: main, image: busybox, command: [sleep, "3000"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: sysctl}
spec:
  securityContext: {sysctls: [{name: kernel.msgmax, value: "65536"}]}
  containers: [{name: main, image: busybox, command: [sleep, "3000"]}]
