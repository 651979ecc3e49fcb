global:
  imageRegistry: ""  # for every image of this chart
  imagePullSecrets: []

# The product's image: driver, volume host and keeper.
image:
  registry: ""
  repository: curve
  tag: ""  # the chart's appVersion
  pullPolicy: IfNotPresent

cluster:
  # Name of the CurveCluster in the release's namespace: ConfigMap <name>-client, Secrets <name>-admin-tls and <name>-client-tls.
  name: curve

drivers:
  block: true  # volumes for one node at a time
  fs: true  # the shared file system; its node plugin has the port after node.httpPort
# Of the block driver. That of the file system has "fs." in the place of "block.", or else before it.
driverName: block.csi.curve.io
kubeletDir: /var/lib/kubelet
# Where it is not the same on all nodes: the others, such as /var/lib/k0s/kubelet. Each is made, empty, on every node.
otherKubeletDirs: []
# Folder of volume host and keeper on the nodes. The sockets are in its sub-folder volumehost.
# Each release needs its own. If empty, an installed release keeps its directory, and a new one uses /var/lib/curve, or
# /var/lib/curve-<driverName> if driverName is not the default.
dataDir: ""
logLevel: info

# Of the block driver
csiDriver:
  # file: the kubelet sets a volume's group only for file systems that need it
  fsGroupPolicy: File
  # Publish free capacity per topology segment, so that the scheduler can avoid full ones
  storageCapacity: false

# A node that is not ready, and whose volumes and mounts are silent, is fenced; its pods then start elsewhere.
nodeLoss:
  enabled: true
  afterSeconds: 30  # of silence; at least the session_ttl of the MDS counts

controller:
  replicas: 2
  httpPort: 9808
  resources:
    requests: {cpu: 20m, memory: 96Mi}
  nodeSelector: {}
  # It is the one who acts when a node is lost: its own pod does not wait the usual five minutes there
  tolerations:
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  affinity: {}
  priorityClassName: system-cluster-critical
  podAnnotations: {}
  # Added to the container, for example for a workload identity (docs/s3.md)
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccountAnnotations: {}

sidecars:
  provisioner:
    image: {registry: registry.k8s.io, repository: sig-storage/csi-provisioner, tag: v6.3.0}
    extraArgs: []
    resources: {requests: {cpu: 10m, memory: 32Mi}}
  attacher:
    image: {registry: registry.k8s.io, repository: sig-storage/csi-attacher, tag: v4.12.0}
    extraArgs: []
    resources: {requests: {cpu: 10m, memory: 32Mi}}
  resizer:
    image: {registry: registry.k8s.io, repository: sig-storage/csi-resizer, tag: v2.2.0}
    extraArgs: []
    resources: {requests: {cpu: 10m, memory: 32Mi}}
  pullPolicy: IfNotPresent
  timeout: 60s
  logLevel: 2

node:
  httpPort: 9808
  # Volumes that one node may have attached; the scheduler keeps to it. 0: one per 384 MiB of its memory, 8 to 256
  maxVolumes: 0
  resources:
    requests: {cpu: 20m, memory: 96Mi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: system-node-critical
  podAnnotations: {}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}

volumehost:
  httpPort: 9100
  # Without a memory limit on purpose: the kernel writes dirty pages through these processes when memory is short.
  # On a busy node the request of cpu is all that its I/O gets, and decides how long that pauses after a crash.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: system-node-critical
  podAnnotations: {}
  # Added to the container, for example for a workload identity (docs/s3.md)
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccountAnnotations: {}
  # An existing service account. By default: curve-volumehost if serviceAccounts.create is true, otherwise none
  serviceAccountName: ""
  # The new pod takes over beside the old one. With maxUnavailable above 0 it comes after it, and I/O pauses in between.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  # The time limit for the unsynced writes of a node that comes back is config.late_writes.limit (seconds; 3600).
  # Each mount's cache of file contents, below dataDir: size (10Gi), free (0.1, the share of that disk which stays free),
  # passthrough (never, unwritable or always). entry_timeout and attribute_timeout are the seconds for which the kernel
  # caches names and attributes, from 0 to 1 (the default).
  fileCache: {}
  # Mounts of file systems take no leases: each change and each close waits for the metaservers
  filesInStep: false
  # More keys of the volume host's configuration file
  config: {}

keeper:
  # Replacing a keeper breaks the mounts of its node: OnDelete, and drain the node first.
  resources:
    requests: {cpu: 5m, memory: 16Mi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: system-node-critical
  podAnnotations: {}
  # An image of its own, so that upgrades of the product leave the keepers' pods as they are
  image: ""

serviceAccounts:
  create: true
rbac:
  create: true

networkPolicy:
  enabled: false
  # Who may read metrics, as `from` of a NetworkPolicy; []: nobody
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
