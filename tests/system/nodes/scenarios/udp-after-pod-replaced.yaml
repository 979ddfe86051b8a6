# Once the sink logs datagrams, run `kubectl delete pod -l app=sink`.
# Expected: the new pod logs datagrams within seconds, although the sender keeps its socket.
apiVersion: v1
kind: Service
metadata: {name: sink}
spec: {selector: {app: sink}, clusterIP: 10.96.0.77, ports: [{port: 8125, protocol: UDP}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: sink}
spec:
  selector: {matchLabels: {app: sink}}
  template:
    metadata: {labels: {app: sink}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: perl
        command: [perl, -e, 'socket S, 2, 2, 0; bind S, pack "Snx12", 2, 8125; warn $text while recv S, $text, 99, 0']
---
apiVersion: v1
kind: Pod
metadata: {name: sender}
spec:
  containers:
  - name: main
    image: perl
    command: [perl, -e, 'socket S, 2, 2, 0; send S, "hello\n", 0, pack "SnC4x8", 2, 8125, 10, 96, 0, 77 while sleep 1']
