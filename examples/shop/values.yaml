# The name under which the shop is served.
host: shop.example.com
# A kubernetes.io/tls Secret for that name. If empty, the chart creates a self-signed certificate.
tlsSecret: ""

web:
  image: nginx:1.22
  # The text of the front page. Changing it starts a rolling update.
  banner: Welcome to the shop
  cpuRequest: 100m
  minReplicas: 2
  maxReplicas: 6
  targetCPUPercent: 50
  # How long the load must stay low before pods are removed.
  scaleDownWindowSeconds: 300

redis:
  image: redis:7.0
  storage: 1Gi
  # The center (zone) in which to create the volume, if possible.
  center: ""
