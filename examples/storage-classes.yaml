# StorageClasses for block volumes. See docs/reference/storage-classes.md.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block
provisioner: block.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: ext4
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block-xfs
provisioner: block.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: xfs
---
# This class needs a local pool named `local`. See docs/how-to/pools.md.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-local
provisioner: block.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: xfs
  pool: local
  onDelete: purge
