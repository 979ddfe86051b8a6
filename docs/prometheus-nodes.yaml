# A Prometheus configuration that scrapes the kubelet's and cAdvisor's metrics of all nodes.
# Prometheus runs in a pod, whose service account may list and watch `nodes`, and get `nodes/metrics`.
scrape_configs:
- job_name: kubelet
  scheme: https
  # Like a kubelet's default certificate, that of an agent does not name its address.
  tls_config: {insecure_skip_verify: true}
  authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  kubernetes_sd_configs: [{role: node}]
  relabel_configs: [{source_labels: [__meta_kubernetes_node_name], target_label: node}]
- job_name: cadvisor
  scheme: https
  metrics_path: /metrics/cadvisor
  tls_config: {insecure_skip_verify: true}
  authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  kubernetes_sd_configs: [{role: node}]
  relabel_configs: [{source_labels: [__meta_kubernetes_node_name], target_label: node}]
