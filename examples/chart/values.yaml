# See docs/helm.md. values.schema.json rejects every other key.

image:
  # Required. Build the image with scripts/image.sh, and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# 1, 3, 5 or 7. Change it with `helm upgrade`, which removes members before it deletes their pods.
replicas: 3

# The DNS domain of the Kubernetes cluster. It cannot change after the installation.
clusterDomain: cluster.local

# The volume of each member. It cannot change after the installation.
storage:
  size: 8Gi
  # Defaults to the cluster's default class.
  className: ""

# A member sizes its caches by its memory limit.
resources:
  requests: {cpu: 100m, memory: 1Gi}
  limits: {memory: 1Gi}

# Whether members must (DoNotSchedule) or should (ScheduleAnyway) be spread evenly. With DoNotSchedule, they run only on
# nodes that have the label topology.kubernetes.io/zone or kubernetes.io/hostname, respectively.
spread:
  zones: DoNotSchedule
  nodes: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

tls:
  # Users that get a client certificate in the Secret NAME-client-USER, as root always does.
  clients: []
  # Your own Secrets with ca.crt, tls.crt and tls.key, instead of generated ones. Set both or neither.
  # Their common names must be tripod:member and root.
  memberSecret: ""
  rootSecret: ""

# History to keep, as a duration. "0" keeps all of it, for a client that compacts it.
compactionRetention: 1h

# Further flags of `tripod serve`, such as --quota-backend-bytes=4294967296. Those that the chart sets are rejected.
extraArgs: []

# Scheduled backups, to either a claim or S3.
backup:
  interval: 1h
  keep: 24
  # An existing PersistentVolumeClaim that all members can mount and write to.
  claim: ""
  s3:
    # s3://BUCKET/PREFIX
    target: ""
    endpoint: ""
    region: us-east-1
    # A Secret with `credentials`, in the format of ~/.aws/credentials. For an https:// endpoint it also needs `ca.crt`,
    # because the image has no CA certificates.
    secret: ""

# A PodMonitor, which needs the Prometheus Operator.
monitoring:
  enabled: false
  interval: 30s
  # The labels by which your Prometheus selects PodMonitors.
  labels: {}
