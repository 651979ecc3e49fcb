# Every image can be taken from another registry: image.registry here, or global.imageRegistry for all of them.
global:
  imageRegistry: ""
  imagePullSecrets: []

image:
  registry: ""
  repository: curve
  tag: ""  # the chart's appVersion
  pullPolicy: IfNotPresent

# Image of the daemons, when it is not the operator's own: "registry/name:tag"
daemonImage: ""

crds:
  # Kept when the chart is uninstalled: without them every cluster would go.
  enabled: true

replicas: 2  # one acts, the other takes over within 15 s
# Namespaces with clusters besides the release's own; they must exist. ["*"]: all, with the right to read and write every
# Secret. Outside of them it reads nodes, PersistentVolumes and which disks other clusters have, and signs for its nodes.
watchNamespaces: []
logLevel: info

resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 512Mi}

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: system-cluster-critical
# GKE admits pods of the system's priority classes only where a ResourceQuota names them. auto (on GKE), always or never
priorityClassQuota: auto
podAnnotations: {}
podLabels: {}
extraArgs: []
# Added to the container, for example for a workload identity (docs/s3.md)
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

serviceAccount:
  create: true
  name: ""
  annotations: {}

rbac:
  create: true

# Kubernetes refuses to delete a CurveCluster with volumes, or its namespace, unless that was confirmed (from 1.30 on).
# It also refuses the charts of release 0.1.0 once the feature level has risen.
deletionProtection:
  enabled: true

networkPolicy:
  enabled: false
  # Who may read metrics, as `from` of a NetworkPolicy; []: nobody
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  port: 8080
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
