# The Curve image, which contains the operator, the storage daemons and the CSI drivers. To install from a checkout,
# build it and set its registry.
image:
  registry: ""
  repository: curve
  tag: ""  # Defaults to the chart's appVersion.
  digest: ""  # Pins the image, as in sha256:0123...
  pullPolicy: IfNotPresent
  # If the image was built for one architecture, such as amd64, name it here. Curve then uses only such nodes.
  architecture: ""
# A mirror that holds all images, including etcd and the CSI sidecars. For Curve's image, image.registry overrides it.
imageRegistry: ""
imagePullSecrets: []

# Make `helm uninstall` fail, before it deletes anything, while the cluster has volumes or files, a PVC is bound, a
# VolumeSnapshotContent remains or the operator manages another cluster. Also make the API server refuse to delete a
# CurveCluster with volumes, its namespace or a replicated PVC, unless the deletion was confirmed, and to bind a PVC of a
# standby site to other data, or to drop a key from the keyring. Also make `helm rollback` fail if it would change
# csi.dataDir.
deletionProtection:
  enabled: true

# Whether to create a ResourceQuota for the system priority classes, which GKE requires before it admits such pods. One
# of auto (only on GKE), always and never.
priorityClassQuota: auto

# Open each port only to the pods that need it: the daemons, the operator, and the CSI drivers in this namespace.
networkPolicy:
  enabled: true
  # The operator's namespace. The default is that of the operator that is installed, if Helm can look it
  # up, and otherwise the release's namespace.
  operatorNamespace: ""
  # Additional peers that may use volumes and file systems, in the format of a NetworkPolicy's `from`.
  clientsFrom: []
  # The peers that may use the snapshotclone service's REST interface, in the format of a NetworkPolicy's `from`.
  restFrom: []
  # The peers that may connect to the dashboard, such as an Ingress controller. `kubectl curve dashboard` needs none.
  # If the list is empty and cluster.dashboardIngress.host is set, everyone may connect.
  dashboardFrom: []
  # The peers that may read metrics, in the format of a NetworkPolicy's `from`. An empty list allows none.
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  # PodMonitors for the operator, the daemons and the CSI drivers. They need the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # Alerts for all Curve clusters that Prometheus scrapes. Only a release with the operator creates them.
  prometheusRule:
    enabled: false
    labels: {}
    runbookUrl: ""  # The address at which your team reads docs/troubleshooting/runbooks.md.
    # Changes by alert name: enabled, expr, for, labels and annotations.
    overrides: {}
  # ConfigMaps with the label grafana_dashboard, which Grafana's sidecar loads. They also come with the operator.
  grafanaDashboards:
    enabled: false
    labels: {}
    annotations: {}

operator:
  # Disable this if another release runs the operator, and then install with --skip-crds.
  enabled: true
  # A Job applies the new CRDs before each upgrade. If several releases run an operator, disable it in all but one.
  upgradeCrds: true

  # I/O and the failover of pods do not depend on the operator. A second replica takes over within 15 s.
  replicas: 1
  # Existing namespaces in which the operator manages clusters, in addition to the release's own. ["*"] means all
  # namespaces, and lets the operator read and write every Secret. Outside its namespaces, the operator only reads
  # nodes, PersistentVolumes and the disks of other clusters, and signs certificates for its nodes.
  watchNamespaces: []
  logLevel: info
  httpPort: 8080  # The port of metrics and health checks.

  # Carry out the CurveSnapshotSchedules of all namespaces, regardless of watchNamespaces. For this, the operator may
  # list PVCs, and create, patch and delete schedules and VolumeSnapshots, in every namespace. It may also list
  # namespaces, and list, patch and delete VolumeSnapshotContents. Without this, PVCs get no nightly backups.
  snapshotSchedules:
    enabled: true

  resources:
    requests: {cpu: 20m, memory: 144Mi}
    limits: {memory: 512Mi}

  nodeSelector: {}
  # The pod leaves a failed node after 10 s instead of five minutes.
  tolerations:
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  affinity: {}
  priorityClassName: system-cluster-critical
  podAnnotations: {}
  podLabels: {}
  # These are added to the container, for example for a workload identity (see docs/how-to/file-systems.md#store-data-in-s3).
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

  serviceAccount:
    create: true
    name: ""
    annotations: {}

  rbac:
    create: true

cluster:
  # Disable this to create the CurveCluster and its StorageClasses yourself.
  enabled: true
  # The name of the CurveCluster. The CSI drivers serve the cluster of this name in the release's namespace. It cannot
  # change after the installation.
  name: curve
  # EKS, GKE and AKS erase a node's disks when they replace it, so the chart refuses to keep data in directories there
  # (see docs/how-to/choose-disks.md). Set this only if you can afford to lose all data.
  allowBootDisks: false

  # The spec of the CurveCluster (see `kubectl explain curvecluster.spec`). To back up data and metadata, set bucket,
  # endpoint and secretRef in backup.s3. To run the web dashboard, set dashboard.enabled.
  spec:
    storage:
      # All Linux nodes are used unless you set nodeSelector, nodes or volumeClaimSets.
      # If you name no storage, each node uses half of the free space in /var/lib/curve/<namespace>_<name>/disk0, but
      # leaves at least a fifth of that disk free. In production, list your own devices instead.
      directories: []
    # If the network encrypts all traffic between pods, this saves CPU time by leaving the data unencrypted (see
    # docs/how-to/secure-a-cluster.md). You can change it at any time. The default is Encrypt.
    # tls: {mode: AuthenticateOnly}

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
      # One of spec.storage.pools, which keep kinds of disks apart (see docs/how-to/pools.md).
      # pool: default
      # Encrypts the volumes. Name the Secret with the keyring in spec.encryption.secretName first.
      # encrypted: "true"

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
    # objectServer.maxSize (100Gi). The worker that frees its space is configured in the cluster's
    # spec.metaserver.worker. `encrypted: true` encrypts the contents of its files. That needs the cluster's
    # spec.encryption, and cannot be changed later.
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

# The CSI drivers, and the volume host and the keeper, which serve the mounts on each node.
csi:
  enabled: true
  drivers:
    block: true  # Block volumes. Pods take ownership of shared ones on node.httpPort + 2.
    fs: true  # The shared file system.
  # The name of the block driver. The file system driver's name replaces the prefix "block." with "fs.", or adds "fs."
  # if there is no such prefix.
  driverName: block.csi.curve.io
  kubeletDir: /var/lib/kubelet
  # Additional kubelet directories if they differ between nodes, such as /var/lib/k0s/kubelet. Each one is created on
  # every node.
  otherKubeletDirs: []
  # The directory of the volume host and the keeper on each node. Their sockets are in its subdirectory volumehost. Each
  # release needs its own. If empty, an installed release keeps its directory, and a new one uses /var/lib/curve, or
  # /var/lib/curve-<driverName> if driverName is not the default. It cannot change after the installation.
  dataDir: ""
  logLevel: info
  # Serve local volumes, and publish their free capacity for the scheduler. A local pool in cluster.spec implies this, so
  # set it only if you create the CurveCluster yourself.
  localVolumes: false

  # Settings of the block driver's CSIDriver object.
  csiDriver:
    # With File, the kubelet applies a pod's fsGroup to the files of its volumes.
    fsGroupPolicy: File

  # Fence a node that is not ready and has stopped its storage heartbeats, so that its pods can start elsewhere.
  # This also restarts the pods of a volume whose file system has become read-only or has shut down.
  nodeLoss:
    enabled: true
    afterSeconds: 20  # Time without heartbeats. Two thirds of the MDS's session_ttl apply if that is longer.

  controller:
    replicas: 2
    httpPort: 9808
    resources:
      requests: {cpu: 25m, memory: 80Mi}
    nodeSelector: {}
    # The controller recovers from node failures, so its own pod leaves a failed node after 10 s instead of five
    # minutes.
    tolerations:
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
    affinity: {}
    priorityClassName: system-cluster-critical
    podAnnotations: {}
    # These are added to the container, for example for a workload identity (see docs/how-to/file-systems.md#store-data-in-s3).
    extraEnv: []
    extraVolumes: []
    extraVolumeMounts: []
    serviceAccountAnnotations: {}

  # extraArgs apply to the sidecars of both drivers, but only the first driver gets --http-endpoint or
  # --metrics-address.
  sidecars:
    provisioner:
      image: {registry: registry.k8s.io, repository: sig-storage/csi-provisioner, tag: v6.3.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 20Mi}}
    attacher:
      image: {registry: registry.k8s.io, repository: sig-storage/csi-attacher, tag: v4.12.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 20Mi}}
    resizer:
      image: {registry: registry.k8s.io, repository: sig-storage/csi-resizer, tag: v2.2.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 20Mi}}
    snapshotter:
      image: {registry: registry.k8s.io, repository: sig-storage/csi-snapshotter, tag: v8.6.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 20Mi}}
    pullPolicy: IfNotPresent
    timeout: 60s
    logLevel: 2

  # VolumeSnapshots of all PVCs, and VolumeGroupSnapshots of block PVCs. Cloning a PVC works without them.
  snapshots:
    enabled: true
    # Create the VolumeSnapshotClasses <prefix>-snapshot, <prefix>-backup, <prefix>-fs-snapshot and <prefix>-fs-backup,
    # and the VolumeGroupSnapshotClass <prefix>-group.
    classes:
      enabled: true
      prefix: ""  # Defaults to "curve", or to driverName if you have changed that.
      # The age before which a schedule never deletes a backup, whatever a tenant sets in it.
      minimumDays: 7
    # The snapshot controller, of which a Kubernetes cluster needs exactly one. Its pod has the node selector,
    # tolerations and priority class of `controller`.
    controller:
      # Whether to install it and its CRDs. One of auto (unless the cluster has them from elsewhere), always and never.
      # Tools that render the chart without access to the cluster, such as Argo CD, need always or never.
      install: auto
      replicas: 1
      image: {registry: registry.k8s.io, repository: sig-storage/snapshot-controller, tag: v8.6.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 40Mi}}
    # Let backup programs ask which blocks of a snapshot have changed (see docs/how-to/backup-tools.md#let-backup-programs-read-only-changed-blocks). This
    # needs the CRD of SnapshotMetadataService, which the chart does not install.
    metadata:
      enabled: false
      tlsSecret: ""  # A Secret with tls.crt and tls.key for the name curve-snapshot-metadata.<namespace>.svc.
      caCert: ""  # The certificate of its issuer, in PEM format.
      # With networkPolicy.enabled, the peers that may connect, in the format of a NetworkPolicy's `from`.
      clientsFrom: []
      image: {registry: registry.k8s.io, repository: sig-storage/csi-snapshot-metadata, tag: v1.1.0}
      extraArgs: []
      resources: {requests: {cpu: 5m, memory: 32Mi}}

  node:
    httpPort: 9808
    # The maximum number of attached volumes per node, which the scheduler enforces. With 0, it is one volume per 384
    # MiB of the node's memory, but at least 8 and at most 256.
    maxVolumes: 0
    # How often the file system of each mounted block volume is trimmed, which frees deleted data. 0 means never.
    trimIntervalHours: 168
    resources:
      requests: {cpu: 30m, memory: 80Mi}
    nodeSelector: {}
    tolerations: [{operator: Exists}]
    affinity: {}
    priorityClassName: system-node-critical
    podAnnotations: {}
    updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}

  volumehost:
    httpPort: 9100
    # The number of attached volumes and mounted file systems for which each node reserves memory. The pod requests 128
    # MiB plus 64 MiB for each, unless you set resources.requests.memory. This is not a limit.
    expectedVolumes: 3
    # There is deliberately no memory limit: under memory pressure, the kernel writes dirty pages through these
    # processes. On a busy node, the CPU request is all that volume I/O gets, and determines how long I/O pauses after a
    # crash.
    resources:
      requests: {cpu: 100m}
    nodeSelector: {}
    tolerations: [{operator: Exists}]
    affinity: {}
    priorityClassName: system-node-critical
    podAnnotations: {}
    # These are added to the container, for example for a workload identity (see docs/how-to/file-systems.md#store-data-in-s3).
    extraEnv: []
    extraVolumes: []
    extraVolumeMounts: []
    serviceAccountAnnotations: {}
    # The name of an existing service account. The default is curve-volumehost if serviceAccount.create is true, and
    # none otherwise.
    serviceAccountName: ""
    # With maxSurge, the new pod takes over while the old one still runs. With maxUnavailable above 0, the old pod stops
    # first, and I/O pauses until the new one has started.
    updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
    # Each mount's cache of file contents, which is stored below dataDir. The keys are:
    #   size: the size limit (10Gi)
    #   free: the fraction of the disk to leave free (0.2)
    fileCache: {}
    # Let file system mounts apply changes locally under a lease. If false, every change and close waits for the
    # metaservers.
    writeBehind: true
    # Additional keys for the volume host's configuration file (see docs/reference/configuration.md).
    config: {}

  keeper:
    # Replacing a keeper can break the mounts on its node. Its DaemonSet therefore uses OnDelete: drain a node before
    # you delete its keeper pod.
    resources:
      requests: {cpu: 5m, memory: 24Mi}
    nodeSelector: {}
    tolerations: [{operator: Exists}]
    affinity: {}
    priorityClassName: system-node-critical
    podAnnotations: {}
    # A separate image for the keeper, so that upgrading Curve does not change the keeper's pod template.
    image: ""

  serviceAccount:
    create: true
  rbac:
    create: true
