# A StorageClass whose PVCs may hold half of their size in snapshots. See docs/concepts/space.md.
# A class for shared PVCs takes the same parameter.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block-few-snapshots
provisioner: block.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  snapshotSpacePercent: "50"
