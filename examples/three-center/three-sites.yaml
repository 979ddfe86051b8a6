# Five voters in three cities. A quorum survives the loss of any city, so an election replaces it.
# Every write is in two cities, and the third one also holds all data.
cluster: city

centers:
  - name: production
    site: shanghai
    role: production
    members:
      - { name: p1, address: 10.81.1.1 }
      - { name: p2, address: 10.81.1.2 }

  - name: remote
    site: beijing
    role: remote-recovery
    members:
      - { name: r1, address: 10.81.3.1 }
      - { name: r2, address: 10.81.3.2 }

  - name: third
    site: shenzhen
    role: remote-recovery
    members:
      - { name: t1, address: 10.81.4.1 }

# Measured with ping, in milliseconds.
round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }
