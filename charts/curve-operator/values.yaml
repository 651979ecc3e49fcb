global:
  imageRegistry: ""  # The registry of Curve's image, unless image.registry is set.
  imagePullSecrets: []

# The Curve image. It is not published, so build it and set its registry.
image:
  registry: ""
  repository: curve
  tag: ""  # Defaults to the chart's appVersion.
  digest: ""  # Pins the image, as in sha256:0123...
  pullPolicy: IfNotPresent

# The image of the storage daemons as "registry/name:tag". The default is the operator's own image.
daemonImage: ""

crds:
  # Install the CRDs. They are kept when the chart is uninstalled, because deleting them would delete every cluster.
  enabled: true

replicas: 2  # One replica is the leader. Another takes over within 15 s if it fails.
# Existing namespaces in which the operator manages clusters, in addition to the release's own. ["*"] means all
# namespaces, and lets the operator read and write every Secret. Outside its namespaces, the operator only reads nodes,
# PersistentVolumes and the disks of other clusters, and signs certificates for its nodes.
watchNamespaces: []
logLevel: info

# Carry out the CurveSnapshotSchedules of all namespaces, regardless of watchNamespaces. For this, the operator may list
# PVCs, and create and delete VolumeSnapshots, in every namespace. It may also patch VolumeSnapshotContents.
snapshotSchedules:
  enabled: true

resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 512Mi}

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: system-cluster-critical
# Whether to create a ResourceQuota for the system priority classes, which GKE requires before it admits such pods. One
# of auto (only on GKE), always and never.
priorityClassQuota: auto
podAnnotations: {}
podLabels: {}
extraArgs: []
# These are added to the container, for example for a workload identity (see docs/how-to/s3.md).
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

serviceAccount:
  create: true
  name: ""
  annotations: {}

rbac:
  create: true

# Make the API server refuse to delete a CurveCluster with volumes, or its namespace, unless the deletion was confirmed.
# It also refuses a rollback to the charts of release 0.1.0 after the feature level was raised. This needs Kubernetes
# 1.30 or later.
deletionProtection:
  enabled: true

networkPolicy:
  enabled: false
  # The peers that may read metrics, in the format of a NetworkPolicy's `from`. An empty list allows none.
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  # Alerts for all Curve clusters that Prometheus scrapes. They need the Prometheus Operator.
  prometheusRule:
    enabled: false
    labels: {}
    runbookUrl: ""  # The address at which your team reads docs/troubleshooting/runbooks.md.
    # Changes by alert name: enabled, expr, for, labels and annotations.
    overrides: {}
  # ConfigMaps with the label grafana_dashboard, which Grafana's sidecar loads.
  grafanaDashboards:
    enabled: false
    labels: {}
    annotations: {}
  port: 8080
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
