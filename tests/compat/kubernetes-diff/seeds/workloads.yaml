apiVersion: apps/v1
kind: Deployment
metadata: {name: shop, labels: {app: shop}}
spec:
  replicas: 2
  minReadySeconds: 3
  revisionHistoryLimit: 4
  progressDeadlineSeconds: 90
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 50%, maxUnavailable: 0}}
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop, tier: front}}
    spec:
      serviceAccountName: shop
      priorityClassName: urgent
      volumes: [{name: settings, configMap: {name: settings}}]
      initContainers: [{name: backup, image: "backup:1"}, {name: migrate, image: "migrate:1"}]
      containers:
      - name: shop
        image: "shop:1"
        args: [a, b]
        ports: [{containerPort: 80}, {containerPort: 53, protocol: UDP}]
        livenessProbe: {httpGet: {port: 80}}
      - {name: log, image: "log:1", env: [{name: A, value: a}, {name: B, value: $(A)}, {name: C, value: c}]}
status: {observedGeneration: 1, replicas: 3, updatedReplicas: 2, readyReplicas: 2, availableReplicas: 1, unavailableReplicas: 1, collisionCount: 1, conditions: [{type: Ready, status: "True", reason: Fine, message: fine, lastTransitionTime: "2020-01-02T03:04:05Z"}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ledger}
spec:
  serviceName: ledger
  podManagementPolicy: Parallel
  ordinals: {start: 1}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
  selector: {matchLabels: {app: ledger}}
  template:
    metadata: {labels: {app: ledger}}
    spec: {containers: [{name: ledger, image: "ledger:1", volumeMounts: [{name: data, mountPath: /data}]}]}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
status: {observedGeneration: 1, replicas: 3, updatedReplicas: 2, readyReplicas: 2, currentReplicas: 1, availableReplicas: 1, collisionCount: 1, currentRevision: a}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: meter}
spec:
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1, maxSurge: 0}}
  selector: {matchExpressions: [{key: app, operator: In, values: [meter]}]}
  template:
    metadata: {labels: {app: meter}}
    spec: {hostNetwork: true, containers: [{name: meter, image: "meter:1", ports: [{containerPort: 9100, hostPort: 9100}]}]}
status:
  {observedGeneration: 1, currentNumberScheduled: 1, numberMisscheduled: 1, desiredNumberScheduled: 1, numberReady: 1, updatedNumberScheduled: 1,
   numberAvailable: 1, numberUnavailable: 1, collisionCount: 1}
---
apiVersion: batch/v1
kind: Job
metadata: {name: count}
spec:
  completions: 3
  parallelism: 2
  completionMode: Indexed
  backoffLimitPerIndex: 1
  maxFailedIndexes: 1
  ttlSecondsAfterFinished: 600
  successPolicy: {rules: [{succeededIndexes: 0-1}]}
  podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {containerName: count, operator: In, values: [3]}}]}
  template: {spec: {restartPolicy: Never, containers: [{name: count, image: "count:1"}]}}
status:
  {startTime: "2020-01-02T03:04:05Z", active: 2, ready: 1, terminating: 1, succeeded: 1, failed: 1, completedIndexes: "0", failedIndexes: "2",
   uncountedTerminatedPods: {succeeded: [a], failed: [b]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: "5 3 * * 1-5"
  timeZone: Asia/Shanghai
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 60
  jobTemplate: {spec: {backoffLimit: 2, template: {spec: {restartPolicy: OnFailure, containers: [{name: sum, image: "sum:1"}]}}}}
status: {lastScheduleTime: "2020-01-02T03:04:05Z", active: [{kind: Job, name: a}]}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: shop}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: shop}
  minReplicas: 2
  maxReplicas: 5
  metrics:
  - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}
  - {type: Pods, pods: {metric: {name: orders}, target: {type: AverageValue, averageValue: "10"}}}
  behavior: {scaleDown: {stabilizationWindowSeconds: 60, selectPolicy: Min, policies: [{type: Pods, value: 1, periodSeconds: 30}]}}
status: {currentReplicas: 1, desiredReplicas: 2, conditions: [{type: Ready, status: "True", reason: Fine, message: fine, lastTransitionTime: "2020-01-02T03:04:05Z"}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shop}
spec: {minAvailable: 50%, unhealthyPodEvictionPolicy: AlwaysAllow, selector: {matchLabels: {app: shop}}}
status: {disruptionsAllowed: 1, currentHealthy: 1, desiredHealthy: 1, expectedPods: 1, conditions: [{type: Ready, status: "True", reason: Fine, message: fine, observedGeneration: 1, lastTransitionTime: "2020-01-02T03:04:05Z"}]}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: plain}
spec:
  replicas: 1
  minReadySeconds: 1
  selector: {matchLabels: {app: a}}
  template: {metadata: {labels: {app: a}}, spec: {restartPolicy: Always, containers: [{name: a, image: "a:1"}]}}
status: {observedGeneration: 1, replicas: 3, fullyLabeledReplicas: 2, readyReplicas: 2, availableReplicas: 1}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: plain}
spec:
  replicas: 1
  minReadySeconds: 1
  selector: {app: a}
  template: {metadata: {labels: {app: a}}, spec: {containers: [{name: a, image: "a:1"}]}}
status: {observedGeneration: 1, replicas: 3, fullyLabeledReplicas: 2, readyReplicas: 2, availableReplicas: 1}
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: first}
revision: 1
data: {a: b}
---
apiVersion: batch/v1
kind: Job
metadata: {name: suspended}
spec:
  suspend: true
  manualSelector: true
  managedBy: example.test/queue
  activeDeadlineSeconds: 60
  podReplacementPolicy: Failed
  selector: {matchLabels: {app: a}}
  podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}]}
  template: {metadata: {labels: {app: a, b: c}}, spec: {restartPolicy: Never, nodeSelector: {a: b}, containers: [{name: a, image: "a:1"}]}}
status:
  startTime: "2020-01-02T03:04:05Z"
  completionTime: "2020-01-02T03:04:06Z"
  succeeded: 1
  conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True"}]
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: old}
spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: shop}, maxReplicas: 5, targetCPUUtilizationPercentage: 50}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: metrics}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: shop}
  maxReplicas: 5
  behavior: {scaleUp: {tolerance: 50m}}
  metrics:
  - {type: ContainerResource, containerResource: {name: memory, container: a, target: {type: AverageValue, averageValue: 1Gi}}}
  - {type: Object, object: {describedObject: {kind: Service, name: a}, metric: {name: a}, target: {type: Value, value: "1"}}}
  - {type: External, external: {metric: {name: a, selector: {matchLabels: {a: b}}}, target: {type: Value, value: "1"}}}
