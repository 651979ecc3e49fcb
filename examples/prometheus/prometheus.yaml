# Scrape the cluster curve in the namespace curve-system without the Prometheus Operator.
# Prometheus needs permission to list and watch the pods in that namespace.
scrape_configs:
- job_name: curve
  scrape_interval: 30s
  # The labels namespace and node of a series describe a PVC or a disk, not the pod that reports on it.
  honor_labels: true
  kubernetes_sd_configs:
  - role: pod
    namespaces: {names: [curve-system]}
  relabel_configs:
  - action: keep
    source_labels:
    - __meta_kubernetes_pod_label_app_kubernetes_io_name
    - __meta_kubernetes_pod_container_port_name
    - __meta_kubernetes_pod_phase
    regex: curve(-csi|-objectserver|-operator)?;(fs-)?http;(Pending|Running)
  - {target_label: curve_cluster, replacement: curve-system/curve}
  - {target_label: component, source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]}
  - {target_label: component, source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name], regex: curve-(operator)}
  - {target_label: node, source_labels: [__meta_kubernetes_pod_node_name]}
  - {target_label: pod, source_labels: [__meta_kubernetes_pod_name]}
