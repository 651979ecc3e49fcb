# Values of the chart curve for a kube-prometheus-stack whose Helm release is named "prometheus".
operator:
  metrics:
    podMonitor: &monitor
      enabled: true
      labels: {release: prometheus}
    prometheusRule:
      enabled: true
      labels: {release: prometheus}
    grafanaDashboards:
      enabled: true
cluster:
  metrics:
    podMonitor: *monitor
csi:
  metrics:
    podMonitor: *monitor
