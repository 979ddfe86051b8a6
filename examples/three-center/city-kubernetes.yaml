# The topology of city.yaml, with a Kubernetes node on every machine.
# The walkthrough is in docs/three-center.md.
cluster: city
kubernetes: true

centers:
  - name: production
    site: shanghai
    role: production
    members:
      - { name: p1, address: 10.81.1.1 }
      - { name: p2, address: 10.81.1.2 }
    load-balancer: { mode: l2, addresses: [10.81.1.200-10.81.1.219] }

  - name: recovery
    site: shanghai
    role: local-recovery
    members:
      - { name: d1, address: 10.81.2.1 }
      - { name: d2, address: 10.81.2.2 }
    load-balancer: { mode: l2, addresses: [10.81.2.200-10.81.2.219] }

  - name: remote
    site: beijing
    role: remote-recovery
    members:
      - { name: r1, address: 10.81.3.1 }
      - { name: r2, address: 10.81.3.2, learner: true }
      - { name: r3, address: 10.81.3.3, learner: true }
    load-balancer: { mode: l3, addresses: [10.81.30.0/28] }

round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }
tiebreaker: { address: 10.81.4.1 }
