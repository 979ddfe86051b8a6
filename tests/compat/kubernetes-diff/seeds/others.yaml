apiVersion: v1
kind: ConfigMap
metadata: {name: settings, labels: {app: shop}, annotations: {note: hello}}
data: {mode: fast, colour: green}
binaryData: {blob: AAEC}
---
apiVersion: v1
kind: Secret
metadata: {name: keys}
type: kubernetes.io/tls
immutable: true
data: {tls.crt: b25l}
stringData: {tls.key: two}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: shop}
automountServiceAccountToken: false
imagePullSecrets: [{name: pull}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [pods], resourceNames: [shop], verbs: [get]}, {nonResourceURLs: [/metrics], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: reader}
subjects: [{kind: ServiceAccount, name: shop, namespace: shop}, {apiGroup: rbac.authorization.k8s.io, kind: Group, name: clerks}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], storageClassName: slow, volumeMode: Filesystem, resources: {requests: {storage: 1Gi}}}
status:
  {phase: Bound, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, allocatedResources: {storage: 1Gi},
   allocatedResourceStatuses: {storage: NodeResizePending}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  capacity: {storage: 5Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: fast
  local: {path: /srv/disk}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: rack, operator: In, values: [one]}]}]}}
status: {phase: Available, reason: Fine}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast}
provisioner: example.test/disk
parameters: {copies: two}
reclaimPolicy: Retain
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: small}
spec: {hard: {pods: "9", requests.cpu: "4"}, scopes: [NotTerminating]}
status: {hard: {pods: "9"}, used: {pods: "1"}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: modest}
spec: {limits: [{type: Container, min: {cpu: 10m}, max: {cpu: "2"}, default: {cpu: 500m}, maxLimitRequestRatio: {cpu: "4"}}]}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: urgent}
value: 1000
description: for urgent work
preemptionPolicy: Never
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: leader}
spec: {holderIdentity: one, leaseDurationSeconds: 15, leaseTransitions: 1, renewTime: "2020-01-02T03:04:05.000006Z"}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: restricted}}
status: {phase: Active}
---
apiVersion: v1
kind: Node
metadata: {name: north}
spec: {podCIDR: 10.244.9.0/24, podCIDRs: [10.244.9.0/24], providerID: a, taints: [{key: a, value: b, effect: NoSchedule}]}
status: {capacity: {cpu: "4", example.test/card: "1"}, allocatable: {pods: "9"}, addresses: [{type: InternalIP, address: 192.0.2.1}]}
---
apiVersion: v1
kind: Event
metadata: {name: old}
involvedObject: {kind: Pod, name: a, namespace: NAMESPACE}
reason: Started
type: Normal
count: 1
---
apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: new}
regarding: {kind: Pod, name: a, namespace: NAMESPACE}
eventTime: "2020-01-02T03:04:05.000006Z"
series: {count: 2, lastObservedTime: "2020-01-02T03:04:05.000006Z"}
reportingController: example.test/a
reportingInstance: a
action: Start
reason: Started
note: started
type: Normal
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: aggregated}
aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: readers}
roleRef: {kind: ClusterRole, name: reader}
subjects: [{kind: ServiceAccount, name: shop, namespace: shop}, {kind: User, name: ann}]
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: client}
spec:
  signerName: example.test/signer
  expirationSeconds: 3600
  usages: [client auth]
  request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIR01HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCQXRKRWh3Z0JnOFNNV2Nqb0FIdXVwd2NmbjFScXpBL2h4aWpjUnZsSkltakQralZMNFhDQzc0YkNpYnJ0anpRCkJiLzZvbksvMkxNOTBVWVNSblY3bHN1Z0FEQUtCZ2dxaGtqT1BRUURBZ05JQURCRkFpQUROaGEvNnMrV1hib0MKVE96NGlUZ2hwRUMzYTY0Sm13NTFLbDZFNXpyeW1RSWhBTEJZVmxoWUJrakxpbWtuTVZrajIxS1BZLzFGOGRwTgo5c2dsUnc2Y3VaZlUKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
status: {conditions: [{type: Failed, status: "True", reason: A, lastUpdateTime: "2020-01-02T03:04:05Z", lastTransitionTime: "2020-01-02T03:04:05Z"}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: scoped}
spec:
  hard: {pods: "9", count/jobs.batch: "1"}
  scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [a]}, {scopeName: BestEffort, operator: Exists}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: claims}
spec: {limits: [{type: PersistentVolumeClaim, min: {storage: 1Gi}}, {type: Pod, max: {memory: 1Gi}}]}
---
apiVersion: v1
kind: Secret
metadata: {name: pull}
type: kubernetes.io/dockerconfigjson
stringData: {.dockerconfigjson: "{}"}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: sandbox}
handler: runsc
overhead: {podFixed: {cpu: 100m}}
scheduling: {nodeSelector: {a: b}, tolerations: [{key: a, operator: Exists}]}
