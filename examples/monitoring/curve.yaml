# Values of the chart curve for a kube-prometheus-stack whose Helm release is named "prometheus".
metrics:
  podMonitor:
    enabled: true
    labels: {release: prometheus}
  prometheusRule:
    enabled: true
    labels: {release: prometheus}
  grafanaDashboards:
    enabled: true
