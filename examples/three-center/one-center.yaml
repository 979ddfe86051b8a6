# Three members in one data center. Tolerates the loss of any one machine.
cluster: shop
centers:
  - name: main
    members:
      - { name: m1, address: 10.81.1.1 }
      - { name: m2, address: 10.81.1.2 }
      - { name: m3, address: 10.81.1.3 }
