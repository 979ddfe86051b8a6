# Invalid objects that no single mutation of another seed produces.
apiVersion: v1
kind: PodTemplate
metadata: {name: invalid-negative-overhead}
template: {spec: {overhead: {cpu: "-50"}, containers: [{name: a, image: "a:1"}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-token-path}
spec: {containers: [{name: a, image: "a:1"}], volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: /a/fifo}}]}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-reserved-path}
spec: {containers: [{name: a, image: "a:1"}], volumes: [{name: v, configMap: {name: a, items: [{key: a, path: ..data}]}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-same-path}
spec: {containers: [{name: a, image: "a:1"}], volumes: [{name: v, projected: {sources: [{secret: {name: a, items: [{key: a, path: a}]}}, {configMap: {name: a, items: [{key: a, path: a}]}}]}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-setuid-mode}
spec: {containers: [{name: a, image: "a:1"}], volumes: [{name: v, secret: {secretName: a, defaultMode: 2541}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-two-sources}
spec: {containers: [{name: a, image: "a:1"}], volumes: [{name: v, emptyDir: {}, secret: {secretName: a}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-absolute-sub-path}
spec: {containers: [{name: a, image: "a:1", volumeMounts: [{name: v, mountPath: /a, subPath: /x}]}], volumes: [{name: v, emptyDir: {}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-host-alias}
spec: {containers: [{name: a, image: "a:1"}], hostAliases: [{ip: 192.0.2.1, hostnames: ["a\nb"]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-header}
spec: {containers: [{name: a, image: "a:1", livenessProbe: {httpGet: {port: 80, httpHeaders: [{name: "a\r\nb", value: c}]}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-sysctl}
spec: {containers: [{name: a, image: "a:1"}], securityContext: {sysctls: [{name: net/../x, value: "1"}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-host-sysctl}
spec: {containers: [{name: a, image: "a:1"}], hostNetwork: true, securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: "1"}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-group}
spec: {containers: [{name: a, image: "a:1"}], securityContext: {supplementalGroups: [4294967296]}}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-user-namespace}
spec: {containers: [{name: a, image: "a:1"}], hostUsers: false, hostNetwork: true, hostPID: true}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-shared-pid}
spec: {containers: [{name: a, image: "a:1"}], shareProcessNamespace: true, hostPID: true}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-bound-and-gated}
spec: {containers: [{name: a, image: "a:1"}], nodeName: a, schedulingGates: [{name: a}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-windows-user}
spec: {containers: [{name: a, image: "a:1"}], os: {name: windows}, securityContext: {runAsUser: 1}}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-readiness-grace}
spec: {containers: [{name: a, image: "a:1", readinessProbe: {tcpSocket: {port: 80}, terminationGracePeriodSeconds: 1}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-huge-pages-alone}
spec: {containers: [{name: a, image: "a:1", resources: {limits: {hugepages-2Mi: 3Mi}}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: invalid-label-key-twice}
spec: {containers: [{name: a, image: "a:1"}], topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule, matchLabelKeys: [a]}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: invalid-deadline}
spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Always, containers: [{name: a, image: "a:1"}], activeDeadlineSeconds: 1}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: invalid-selector}
spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: a, image: "a:1"}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: invalid-indexes}
spec: {completionMode: Indexed, completions: 5, successPolicy: {rules: [{succeededIndexes: "2,1"}]}, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: a, image: "a:1"}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: invalid-exit-codes}
spec: {podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [2, 1]}}]}, template: {metadata: {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: a, image: "a:1"}]}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: invalid-min-available}
spec: {minAvailable: 1099511627776}
---
apiVersion: v1
kind: Endpoints
metadata: {name: invalid-loopback}
subsets: [{addresses: [{ip: 127.0.0.1}, {ip: 169.254.169.254}], ports: [{port: 70000}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: invalid-family}
addressType: IPv4
endpoints: [{addresses: ["2001:db8::1", 127.0.0.1]}]
---
apiVersion: v1
kind: Service
metadata: {name: invalid-traffic-policy}
spec: {externalTrafficPolicy: Local, healthCheckNodePort: 30001, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: invalid-external-name}
spec: {type: ExternalName, externalName: a.test, clusterIP: None}
---
apiVersion: v1
kind: Event
metadata: {name: invalid-time}
involvedObject: {namespace: NAMESPACE}
lastTimestamp: yesterday
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: invalid-url-rule}
rules: [{nonResourceURLs: [/a], verbs: [get]}]
