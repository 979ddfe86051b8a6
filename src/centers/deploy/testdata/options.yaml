# Added to examples/three-center/city-kubernetes.yaml in place of its tiebreaker, these render p1.yaml.
durability: site
quota-backend-bytes: 8GiB
max-request-bytes: 2MiB
memory-limit-bytes: 1GiB
max-delete-keys: 0
cluster-version-max: 6
auto-compaction-retention: 2h
kubernetes-certificate-lifetime: 30d 1h
backup: {target: /srv/b}
oidc: {issuer-url: "https://id.example", client-id: k, required-claims: [a=b, c=d]}
settings:
  log-level: warn
  cipher-suites: []
  peer-transport-security: {crl-file: x, allowed-cn: [a, b]}
  socket-options: {reuse-port: true}
