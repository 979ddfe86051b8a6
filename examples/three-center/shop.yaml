# A web application with six replicas behind one Service. The scheduler spreads them over the
# centers. Each response names the pod, its node and the caller's address.
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop
data:
  index.cgi: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    echo "pod=$HOSTNAME node=$NODE caller=$REMOTE_ADDR"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 6
  selector:
    matchLabels: { app: shop }
  template:
    metadata:
      labels: { app: shop }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: busybox:stable
          command: [httpd, -f, -p, "0.0.0.0:8080", -h, /www]
          env:
            - name: NODE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
          ports:
            - { name: http, containerPort: 8080 }
          readinessProbe:
            tcpSocket: { port: http }
            periodSeconds: 2
          volumeMounts:
            - { name: scripts, mountPath: /www/cgi-bin }
      volumes:
        - name: scripts
          configMap: { name: shop, defaultMode: 0755 }
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  type: LoadBalancer
  selector: { app: shop }
  ports:
    - { name: http, port: 80, targetPort: http, nodePort: 30080 }
