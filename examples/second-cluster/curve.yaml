# Values of the chart curve for a second cluster on the same nodes. See docs/how-to/multiple-clusters.md.
operator:
  enabled: false
networkPolicy:
  # Helm finds this out by itself, but Argo CD does not.
  operatorNamespace: curve-system
cluster:
  spec:
    storage:
      # The directory's default path contains the namespace, so it differs from that of the first cluster.
      directories:
      - percentage: 20
  # The chart also creates the classes team-a-block-xfs and team-a-block-fs.
  storageClasses:
  - name: team-a-block
    parameters:
      csi.storage.k8s.io/fstype: ext4
csi:
  driverName: block.team-a.curve.io
  dataDir: /var/lib/curve-block.team-a.curve.io
