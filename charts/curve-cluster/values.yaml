# The name that the driver's chart refers to as `cluster.name`.
name: curve

# spec of the CurveCluster, as in `kubectl explain curvecluster.spec`
spec:
  storage:
    # A folder on every node that takes pods, /var/lib/curve/<namespace>_<name>/disk0 as long as no path is given; list
    # devices or nodes of your own instead in production.
    useAllNodes: true
    directories:
    - percentage: 50

labels: {}
annotations: {}

storageClasses:
- name: curve-block
  default: false
  reclaimPolicy: Delete
  volumeBindingMode: WaitForFirstConsumer
  allowVolumeExpansion: true
  mountOptions: []
  # Zones for its volumes and pods, as in any StorageClass
  allowedTopologies: []
  parameters:
    csi.storage.k8s.io/fstype: ext4

# A class with xfs, the one for databases: curve-block-xfs. It is like curve-block (or the first of storageClasses, after
# which it is then named), but for its options of mkfs and mount. Not made where a class has that name already.
xfsClass:
  enabled: true

# A shared file system for ReadWriteMany claims: metaservers (spec.metaserver, unless it is given), a CurveFilesystem
# and its StorageClass.
filesystem:
  enabled: true
  name: shared
  # As in `kubectl explain curvefilesystem.spec`. Without s3 its data lie on a volume of 10Gi (objectServer.size) of
  # this cluster, behind two object servers.
  spec: {}
  storageClass:
    enabled: true
    # Empty: curve-fs; or, when storageClasses are given and none is called curve-block, the first one's name with "-fs".
    name: ""
    default: false
    reclaimPolicy: Delete
    volumeBindingMode: Immediate
    allowVolumeExpansion: true
    mountOptions: []
    parameters: {}

# Of the block driver; that of file systems has "fs." in place of "block."
driverName: block.csi.curve.io

# GKE admits pods of the system's priority classes only where a ResourceQuota names them. auto (on GKE), always or never
priorityClassQuota: auto

# Each port of the daemons is open only to those that need it: other daemons, the operator, the driver of this namespace.
networkPolicy:
  enabled: false
  # Empty: that of the operator which serves the cluster already, as far as Helm can look it up; else this one
  operatorNamespace: ""
  # Who else may use volumes and file systems, as `from` of a NetworkPolicy
  clientsFrom: []
  # Who may read metrics, as `from` of a NetworkPolicy; []: nobody
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

monitoring:
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
