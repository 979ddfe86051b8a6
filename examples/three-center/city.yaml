# Two data centers at one site and a third at a remote site. Tolerates the loss of any center or site.
# RTO and RPO for each failure:  tripod center plan examples/three-center/city.yaml
cluster: city

centers:
  - name: production          # closest to the users, so it hosts the leader
    site: shanghai
    role: production
    members:
      - { name: p1, address: 10.81.1.1 }
      - { name: p2, address: 10.81.1.2 }

  - name: recovery            # takes over automatically if production fails
    site: shanghai
    role: local-recovery
    members:
      - { name: d1, address: 10.81.2.1 }
      - { name: d2, address: 10.81.2.2 }

  - name: remote              # three replicas; one votes, to keep quorum if either other center fails
    site: beijing
    role: remote-recovery
    members:
      - { name: r1, address: 10.81.3.1 }
      - { name: r2, address: 10.81.3.2, learner: true }
      - { name: r3, address: 10.81.3.3, learner: true }

# Measured with ping, in milliseconds.
round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }

# A small machine in neither city. It holds no data, and decides which site goes on without the other.
tiebreaker: { address: 10.81.4.1 }
