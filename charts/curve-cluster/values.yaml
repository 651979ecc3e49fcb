# The name of the CurveCluster. The value cluster.name of the chart curve-csi must match it.
name: curve

# The spec of the CurveCluster (see `kubectl explain curvecluster.spec`). To enable backups of volumes, set bucket,
# endpoint and secretRef in snapShotClone.s3. To run the web dashboard, set dashboard.enabled.
spec:
  storage:
    useAllNodes: true
    # If you name no storage, each node uses half of the free space in /var/lib/curve/<namespace>_<name>/disk0. In
    # production, list your own devices instead.
    directories: []

labels: {}
annotations: {}

storageClasses:
- name: curve-block
  default: false
  reclaimPolicy: Delete
  volumeBindingMode: WaitForFirstConsumer
  allowVolumeExpansion: true
  mountOptions: []
  # Restricts volumes and their pods to zones, as in any StorageClass.
  allowedTopologies: []
  parameters:
    csi.storage.k8s.io/fstype: ext4

# Create curve-block-xfs, a StorageClass with XFS that is recommended for databases. It copies curve-block, except for
# the mkfs and mount options. Without curve-block, it copies and is named after the first of storageClasses. It is not
# created if a StorageClass of that name already exists.
xfsClass:
  enabled: true

# A shared file system for ReadWriteMany PVCs. This creates a CurveFilesystem and its StorageClass, and enables
# metaservers unless spec.metaserver is already set.
filesystem:
  enabled: true
  name: shared
  # The spec of the CurveFilesystem (see `kubectl explain curvefilesystem.spec`). Without s3, two object servers store
  # its data on a volume of this cluster, which starts at objectServer.size (10Gi) and grows automatically up to
  # objectServer.maxSize (100Gi). The worker that frees its space is configured in the cluster's spec.metaserver.worker.
  spec: {}
  storageClass:
    enabled: true
    # The default is curve-fs. If storageClasses has entries but no curve-block, it is the first entry's name plus
    # "-fs".
    name: ""
    default: false
    reclaimPolicy: Delete
    volumeBindingMode: Immediate
    allowVolumeExpansion: true
    mountOptions: []
    parameters: {}

# An Ingress for the web dashboard. It is created if spec.dashboard.enabled and a host are set.
dashboardIngress:
  host: ""
  # The Secret with the host's certificate. The Ingress always uses TLS. The default is <name>-dashboard-ingress.
  tlsSecretName: ""
  className: ""
  annotations: {}

# The name of the block driver. The file system driver's name has "fs." in place of "block.".
driverName: block.csi.curve.io

# Make `helm uninstall` fail, before it deletes anything, while the cluster has volumes or files. This needs Kubernetes
# 1.30 or later.
deletionProtection:
  enabled: true

# Whether to create a ResourceQuota for the system priority classes, which GKE requires before it admits such pods. One
# of auto (only on GKE), always and never.
priorityClassQuota: auto

# Open each daemon port only to the pods that need it: other daemons, the operator, and the CSI drivers in this
# namespace.
networkPolicy:
  enabled: false
  # The operator's namespace. The default is that of the operator that already manages the cluster, if Helm can look it
  # up, and otherwise the release's namespace.
  operatorNamespace: ""
  # Additional peers that may use volumes and file systems, in the format of a NetworkPolicy's `from`.
  clientsFrom: []
  # The peers that may use the snapshotclone service's REST interface, in the format of a NetworkPolicy's `from`.
  restFrom: []
  # The peers that may connect to the dashboard, such as an Ingress controller. `kubectl curve dashboard` needs none.
  dashboardFrom: []
  # The peers that may read metrics, in the format of a NetworkPolicy's `from`. An empty list allows none.
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
