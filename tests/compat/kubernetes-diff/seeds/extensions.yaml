# These are stored for a moment, so none of them may match a request of the run.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: mutate}
webhooks:
- name: mutate.example.test
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore
  matchPolicy: Exact
  reinvocationPolicy: IfNeeded
  timeoutSeconds: 5
  clientConfig: {service: {namespace: a, name: a, path: /mutate, port: 8443}}
  namespaceSelector: {matchLabels: {a: b}}
  matchConditions: [{name: named, expression: "object.metadata.name == 'a'"}]
  rules: [{apiGroups: [none.example.test], apiVersions: [v1], operations: [CREATE], resources: [things, things/status], scope: Namespaced}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: validate}
webhooks:
- name: validate.example.test
  admissionReviewVersions: [v1, v1beta1]
  sideEffects: NoneOnDryRun
  clientConfig: {url: "https://127.0.0.1:1/validate"}
  objectSelector: {matchLabels: {a: b}}
  rules: [{apiGroups: [none.example.test], apiVersions: ["*"], operations: ["*"], resources: ["*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: policy}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    resourceRules: [{apiGroups: [none.example.test], apiVersions: [v1], operations: [UPDATE], resources: [things], resourceNames: [a]}]
  variables: [{name: size, expression: object.spec.size}]
  validations: [{expression: "variables.size < 5", message: too large, reason: Invalid, messageExpression: "'too large'"}]
  auditAnnotations: [{key: size, valueExpression: "'large'"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: binding}
spec:
  policyName: none
  validationActions: [Deny, Audit]
  paramRef: {name: a, namespace: a, parameterNotFoundAction: Deny}
  matchResources: {matchPolicy: Exact, objectSelector: {matchLabels: {a: b}}}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.metrics.example.test}
spec: {group: metrics.example.test, version: v1, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true, service: {namespace: a, name: a, port: 8443}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: flow}
spec:
  priorityLevelConfiguration: {name: workload-low}
  matchingPrecedence: 500
  distinguisherMethod: {type: ByUser}
  rules:
  - subjects: [{kind: ServiceAccount, serviceAccount: {name: a, namespace: a}}, {kind: User, user: {name: a}}, {kind: Group, group: {name: a}}]
    resourceRules: [{verbs: [get], apiGroups: ["*"], resources: ["*"], namespaces: [a]}]
    nonResourceRules: [{verbs: ["*"], nonResourceURLs: [/healthz/*]}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: level}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 5
    lendablePercent: 10
    borrowingLimitPercent: 10
    limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 10}}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [10.97.0.0/24]}
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 10.97.0.1}
spec: {parentRef: {group: example.test, resource: things, namespace: a, name: a}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec:
  selectors: [{cel: {expression: "device.driver == 'gpu.example.test'"}}]
  config: [{opaque: {driver: gpu.example.test, parameters: {a: b}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu}
spec:
  devices:
    requests:
    - {name: one, exactly: {deviceClassName: gpu, allocationMode: ExactCount, count: 2}}
    - {name: two, firstAvailable: [{name: a, deviceClassName: gpu}]}
    constraints: [{requests: [one], matchAttribute: example.test/numa}]
    config: [{requests: [two/a], opaque: {driver: gpu.example.test, parameters: {a: b}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: gpu}
spec: {metadata: {labels: {a: b}}, spec: {devices: {requests: [{name: one, exactly: {deviceClassName: gpu}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: north}
spec:
  driver: gpu.example.test
  nodeName: north
  pool: {name: north, generation: 1, resourceSliceCount: 1}
  devices: [{name: a, attributes: {model: {string: a}}, capacity: {memory: {value: 1Gi}}}]
