# Seeds are wide on purpose: only fields that a seed has are mutated.
apiVersion: v1
kind: Pod
metadata: {name: containers, labels: {app: shop}, annotations: {example.test/note: hello}}
spec:
  initContainers:
  - {name: side, image: "side:1", restartPolicy: Always, startupProbe: {grpc: {port: 9000}}}
  containers:
  - name: shop
    image: "shop:1"
    imagePullPolicy: IfNotPresent
    command: [serve]
    terminationMessagePolicy: FallbackToLogsOnError
    ports: [{name: http, containerPort: 8080, hostPort: 8080, protocol: TCP}]
    envFrom: [{prefix: C_, configMapRef: {name: settings}}, {secretRef: {name: keys}}]
    env:
    - {name: PLAIN, value: text}
    - {name: NODE, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}}
    - {name: ROOM, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
    - {name: KEY, valueFrom: {secretKeyRef: {name: keys, key: one}}}
    - {name: MODE, valueFrom: {configMapKeyRef: {name: settings, key: mode, optional: true}}}
    resources: {requests: {cpu: "0.1", memory: 64Mi}, limits: {memory: 1024Mi, example.test/card: "1"}}
    readinessProbe: {httpGet: {path: /ready, port: http, scheme: HTTP, httpHeaders: [{name: X-Probe, value: a}]}, periodSeconds: 5}
    livenessProbe: {tcpSocket: {port: 8080}, successThreshold: 1, terminationGracePeriodSeconds: 5}
    lifecycle: {postStart: {exec: {command: [warm]}}, preStop: {sleep: {seconds: 2}}}
    securityContext:
      runAsUser: 1000
      privileged: false
      allowPrivilegeEscalation: false
      procMount: Default
      capabilities: {drop: [ALL]}
      seccompProfile: {type: Localhost, localhostProfile: shop.json}
      appArmorProfile: {type: RuntimeDefault}
status:
  phase: Running
  observedGeneration: 1
  qosClass: Burstable
  nominatedNodeName: north
  podIP: 192.0.2.9
  podIPs: [{ip: 192.0.2.9}, {ip: "2001:db8::9"}]
  hostIP: 192.0.2.1
  hostIPs: [{ip: 192.0.2.1}]
  conditions: [{type: Ready, status: "True", reason: Fine, message: fine, observedGeneration: 1, lastTransitionTime: "2020-01-02T03:04:05Z"}]
  containerStatuses:
  - {name: shop, image: "shop:1", imageID: a, ready: true, restartCount: 1, state: {running: {}}, user: {linux: {uid: 1, gid: 1, supplementalGroups: [2]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: volumes}
spec:
  containers:
  - name: shop
    image: "shop:1"
    volumeMounts:
    - {name: scratch, mountPath: /scratch, subPath: mine}
    - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer, subPathExpr: $(NODE)}
    volumeDevices: [{name: claim, devicePath: /dev/disk}]
  volumes:
  - {name: scratch, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
  - {name: host, hostPath: {path: /srv, type: Directory}}
  - {name: claim, persistentVolumeClaim: {claimName: data}}
  - {name: settings, configMap: {name: settings, defaultMode: 288, items: [{key: mode, path: mode.txt, mode: 256}]}}
  - {name: keys, secret: {secretName: keys, items: [{key: one, path: one.txt}]}}
  - {name: about, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
  - {name: share, nfs: {server: files.example.test, path: /share}}
  - {name: driver, csi: {driver: disk.example.test}}
  - {name: own, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}}
  - name: mixed
    projected:
      sources:
      - serviceAccountToken: {path: token, expirationSeconds: 3600}
      - secret: {name: keys, items: [{key: one, path: one.txt}]}
---
apiVersion: v1
kind: Pod
metadata: {name: placed}
spec:
  containers: [{name: shop, image: "shop:1"}]
  restartPolicy: OnFailure
  activeDeadlineSeconds: 600
  terminationGracePeriodSeconds: 10
  hostname: till
  subdomain: shop
  os: {name: linux}
  imagePullSecrets: [{name: pull}]
  hostAliases: [{ip: 192.0.2.1, hostnames: [bank.example.test]}]
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53], searches: [example.test], options: [{name: ndots, value: "2"}]}
  securityContext:
    {runAsGroup: 10, fsGroup: 10, fsGroupChangePolicy: OnRootMismatch, supplementalGroups: [20], sysctls: [{name: net.ipv4.tcp_syncookies, value: "1"}]}
  readinessGates: [{conditionType: example.test/open}]
  schedulingGates: [{name: example.test/wait}]
  nodeSelector: {disk: fast}
  tolerations: [{key: busy, operator: Equal, value: very, effect: NoExecute, tolerationSeconds: 30}]
  topologySpreadConstraints:
  - {maxSkew: 1, minDomains: 2, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Honor, labelSelector: {matchLabels: {app: shop}}}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [north]}]}]}
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 10, podAffinityTerm: {topologyKey: rack, namespaces: [shop], labelSelector: {matchLabels: {app: shop}}}}
