apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: clone}
spec:
  accessModes: [ReadWriteOncePod]
  resources: {requests: {storage: 1Gi}}
  selector: {matchLabels: {a: b}}
  volumeName: disk
  volumeAttributesClassName: gold
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: a}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: populated}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, dataSourceRef: {apiGroup: example.test, kind: Seed, name: a}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: csi}
spec:
  capacity: {storage: 5Gi}
  accessModes: [ReadWriteMany]
  volumeMode: Block
  volumeAttributesClassName: gold
  claimRef: {name: a, namespace: a}
  csi: {driver: disk.example.test, volumeHandle: a, controllerPublishSecretRef: {name: a, namespace: a}, nodeStageSecretRef: {name: a, namespace: a}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: host}
spec: {capacity: {storage: 5Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: zoned}
provisioner: example.test/disk
allowVolumeExpansion: true
allowedTopologies: [{matchLabelExpressions: [{key: zone, values: [a]}]}]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disk.example.test}
spec:
  attachRequired: false
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Ephemeral]
  tokenRequests: [{audience: a, expirationSeconds: 3600}]
  nodeAllocatableUpdatePeriodSeconds: 60
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: north}
spec: {drivers: [{name: disk.example.test, nodeID: a, topologyKeys: [example.test/zone], allocatable: {count: 1}}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: zone}
storageClassName: fast
capacity: 1Gi
nodeTopology: {matchLabels: {a: b}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: disk}
spec: {attacher: disk.example.test, nodeName: north, source: {persistentVolumeName: disk}}
status: {attached: true, attachmentMetadata: {a: b}, attachError: {message: a, errorCode: 1}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: gold}
driverName: disk.example.test
parameters: {iops: "1"}
