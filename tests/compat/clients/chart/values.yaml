initContainers: [backup, migrate]
env: [A, B, C]
probe: true
settings: true
