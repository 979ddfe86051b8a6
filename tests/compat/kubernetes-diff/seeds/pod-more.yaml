apiVersion: v1
kind: Pod
metadata:
  name: annotated
  generateName: annotated-
  finalizers: [example.test/hold]
  ownerReferences: [{apiVersion: example.test/v1, kind: Owner, name: a, uid: a, controller: true}]
  annotations:
    controller.kubernetes.io/pod-deletion-cost: "5"
    seccomp.security.alpha.kubernetes.io/pod: runtime/default
    container.seccomp.security.alpha.kubernetes.io/a: localhost/a.json
    container.apparmor.security.beta.kubernetes.io/a: localhost/a
spec:
  nodeName: north
  schedulerName: other
  hostUsers: false
  shareProcessNamespace: true
  hostPID: false
  hostnameOverride: till.example.test
  resources: {requests: {cpu: "1", memory: 1Gi}, limits: {cpu: "2", memory: 2Gi}}
  resourceClaims: [{name: gpu, resourceClaimName: gpu}, {name: nic, resourceClaimTemplateName: nic}]
  securityContext:
    seccompProfile: {type: RuntimeDefault}
    appArmorProfile: {type: Localhost, localhostProfile: b}
    supplementalGroupsPolicy: Strict
    seLinuxChangePolicy: Recursive
    seLinuxOptions: {level: s0}
    runAsUser: 1
  volumes: [{name: env}]
  initContainers: [{name: init, image: "init:1", resources: {limits: {cpu: 500m}}}]
  containers:
  - name: a
    image: "a:1"
    workingDir: /srv
    restartPolicy: Never
    restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]
    resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}, {resourceName: memory, restartPolicy: RestartContainer}]
    resources: {requests: {cpu: 500m}, limits: {cpu: "1"}, claims: [{name: gpu, request: one}, {name: nic}]}
    securityContext: {procMount: Unmasked, runAsGroup: 1}
    volumeMounts: [{name: env, mountPath: /env, readOnly: true, recursiveReadOnly: Enabled}]
    env:
    - {name: L, valueFrom: {fieldRef: {fieldPath: "metadata.labels['a']"}}}
    - {name: C, valueFrom: {resourceFieldRef: {containerName: a, resource: requests.cpu, divisor: 1m}}}
    - {name: F, valueFrom: {fileKeyRef: {volumeName: env, path: a.env, key: F}}}
    lifecycle: {preStop: {httpGet: {port: 80}}, postStart: {tcpSocket: {port: 80}}}
    startupProbe: {exec: {command: [a]}, initialDelaySeconds: 1, timeoutSeconds: 2, failureThreshold: 4}
status: {resourceClaimStatuses: [{name: nic, resourceClaimName: nic-1}]}
---
apiVersion: v1
kind: Pod
metadata: {name: host, labels: {app: a, rev: b}}
spec:
  hostNetwork: true
  restartPolicy: Never
  volumes: [{name: a, emptyDir: {}}]
  tolerations: [{operator: Exists}]
  containers:
  - name: a
    image: "a:1"
    ports: [{containerPort: 80, hostIP: 192.0.2.1}]
    securityContext: {privileged: true}
    resources: {limits: {memory: 1Gi, hugepages-2Mi: 4Mi, ephemeral-storage: 1Gi}}
    volumeMounts: [{name: a, mountPath: /a, mountPropagation: Bidirectional}]
  topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, nodeAffinityPolicy: Ignore, matchLabelKeys: [rev], labelSelector: {matchLabels: {app: a}}}
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 1
        preference: {matchExpressions: [{key: cores, operator: Gt, values: ["4"]}], matchFields: [{key: metadata.name, operator: In, values: [north]}]}
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: zone, matchLabelKeys: [rev], mismatchLabelKeys: [app], labelSelector: {}, namespaceSelector: {matchExpressions: [{key: a, operator: Exists}]}}
status:
  containerStatuses: [{name: a, image: "a:1", imageID: a, ready: false, restartCount: 0, state: {terminated: {exitCode: 1}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: windows}
spec:
  os: {name: windows}
  hostNetwork: true
  securityContext: {windowsOptions: {hostProcess: true, runAsUserName: 'DOMAIN\user', gmsaCredentialSpecName: a, gmsaCredentialSpec: "{}"}}
  containers: [{name: a, image: "a:1", securityContext: {windowsOptions: {hostProcess: true}}}]
---
apiVersion: v1
kind: PodTemplate
metadata: {name: projections}
template:
  metadata: {labels: {a: b}, annotations: {a: b}}
  spec:
    containers: [{name: a, image: "a:1"}]
    overhead: {cpu: 100m}
    runtimeClassName: fast
    preemptionPolicy: Never
    serviceAccount: old
    volumes:
    - name: a
      projected:
        defaultMode: 256
        sources:
        - configMap: {name: a, items: [{key: a, path: a, mode: 256}]}
        - downwardAPI: {items: [{path: b, mode: 256, resourceFieldRef: {containerName: a, resource: limits.memory}}, {path: c, fieldRef: {fieldPath: metadata.uid}}]}
    - {name: b, image: {reference: "data:1", pullPolicy: Never}}
    - {name: c, csi: {driver: a.example.test, nodePublishSecretRef: {name: a}}}
    - name: d
      ephemeral: {volumeClaimTemplate: {metadata: {labels: {a: b}, annotations: {a: b}}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: in-tree-volumes}
template:
  spec:
    containers: [{name: a, image: "a:1"}]
    volumes:
    - {name: a, gcePersistentDisk: {pdName: a, partition: 1}}
    - {name: b, awsElasticBlockStore: {volumeID: a, partition: 1}}
    - {name: c, gitRepo: {repository: a, directory: a}}
    - {name: d, iscsi: {targetPortal: a, iqn: "iqn.2001-04.com.example:a", lun: 1, chapAuthSession: true, secretRef: {name: a}, initiatorName: "iqn.2001-04.com.example:b"}}
    - {name: e, glusterfs: {endpoints: a, path: a}}
    - {name: f, rbd: {monitors: [a], image: a}}
    - {name: g, flexVolume: {driver: a, options: {a: b}}}
    - {name: h, cinder: {volumeID: a, secretRef: {name: a}}}
    - {name: i, cephfs: {monitors: [a]}}
    - {name: j, flocker: {datasetName: a}}
    - {name: k, fc: {targetWWNs: [a], lun: 1}}
    - {name: l, azureFile: {secretName: a, shareName: a}}
    - {name: m, vsphereVolume: {volumePath: a}}
    - {name: n1, quobyte: {registry: "a:1", volume: a, tenant: a}}
    - {name: o, azureDisk: {diskName: a, diskURI: "https://a", cachingMode: None, kind: Shared}}
    - {name: p, photonPersistentDisk: {pdID: a}}
    - {name: q, portworxVolume: {volumeID: a}}
    - {name: r, scaleIO: {gateway: a, system: a, volumeName: a, secretRef: {name: a}}}
    - {name: s, storageos: {volumeName: a, volumeNamespace: a, secretRef: {name: a}}}
