apiVersion: v1
kind: Service
metadata: {name: outer}
spec:
  type: LoadBalancer
  selector: {app: shop}
  externalTrafficPolicy: Local
  externalIPs: [192.0.2.7]
  loadBalancerClass: example.test/front
  loadBalancerSourceRanges: [192.0.2.0/24]
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 60}}
  ports: [{name: http, port: 80, targetPort: http, appProtocol: http}, {name: dns, port: 53, protocol: UDP}]
status:
  conditions: [{type: Ready, status: "True", reason: Fine, message: fine, observedGeneration: 1, lastTransitionTime: "2020-01-02T03:04:05Z"}]
  loadBalancer: {ingress: [{ip: 192.0.2.3, ipMode: VIP, ports: [{port: 80, protocol: TCP}]}, {hostname: lb.example.test}]}
---
apiVersion: v1
kind: Service
metadata: {name: inner}
spec: {selector: {app: shop}, internalTrafficPolicy: Local, ipFamilyPolicy: SingleStack, ipFamilies: [IPv4], ports: [{port: 80, targetPort: 8080}]}
status: {loadBalancer: {ingress: [{ip: 192.0.2.3}]}}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: ledger}}
---
apiVersion: v1
kind: Service
metadata: {name: elsewhere}
spec: {type: ExternalName, externalName: bank.example.test}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: bank}
addressType: IPv4
ports: [{name: http, port: 80, protocol: TCP}]
endpoints: [{addresses: [192.0.2.8], hostname: one, nodeName: north, conditions: {ready: true}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  ingressClassName: front
  tls: [{hosts: [shop.example.test], secretName: shop}]
  defaultBackend: {service: {name: inner, port: {number: 80}}}
  rules: [{host: shop.example.test, http: {paths: [{path: /cart, pathType: Prefix, backend: {service: {name: outer, port: {name: http}}}}]}}]
status: {loadBalancer: {ingress: [{ip: 192.0.2.3, ports: [{port: 80, protocol: TCP}]}, {hostname: lb.example.test}]}}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: front}
spec: {controller: example.test/front}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: shop}
spec:
  podSelector: {matchLabels: {app: shop}}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{namespaceSelector: {matchLabels: {team: front}}}], ports: [{port: 80, endPort: 90, protocol: TCP}]}]
  egress: [{to: [{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.128/25]}}]}]
---
apiVersion: v1
kind: Service
metadata: {name: node-port}
spec: {type: NodePort, trafficDistribution: PreferClose, ipFamilyPolicy: PreferDualStack, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: no-node-ports}
spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{port: 80}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: bank}
subsets:
- addresses: [{ip: 192.0.2.8, hostname: one, nodeName: north}]
  notReadyAddresses: [{ip: 192.0.2.9}]
  ports: [{name: http, port: 80, appProtocol: http}, {name: dns, port: 53, protocol: UDP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: names}
addressType: FQDN
ports: [{port: 80, appProtocol: http}]
endpoints: [{addresses: [bank.example.test], zone: a, hints: {forZones: [{name: a}], forNodes: [{name: a}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: bucket}
spec:
  rules:
  - host: "*.example.test"
    http: {paths: [{pathType: ImplementationSpecific, backend: {resource: {apiGroup: example.test, kind: Bucket, name: a}}}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: parameters}
spec: {controller: example.test/front, parameters: {apiGroup: example.test, kind: Config, name: a, scope: Namespace, namespace: a}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: egress}
spec: {egress: [{ports: [{port: dns}], to: [{podSelector: {matchLabels: {a: b}}}]}]}
