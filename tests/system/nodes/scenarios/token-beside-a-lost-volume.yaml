# Once the pod runs, delete the ConfigMap `old`.
# Expected: the pod's log shows a new token before the first one expires, after ten minutes.
apiVersion: v1
kind: ConfigMap
metadata: {name: old}
data: {a: b}
---
apiVersion: v1
kind: Pod
metadata: {name: token}
spec:
  volumes:
  - {name: config, configMap: {name: old}}
  - {name: token, projected: {sources: [{serviceAccountToken: {path: token, expirationSeconds: 600}}]}}
  containers:
  - name: main
    image: busybox
    command: [sh, -c, "while md5sum /t/token; do sleep 30; done"]
    volumeMounts: [{name: config, mountPath: /c}, {name: token, mountPath: /t}]
