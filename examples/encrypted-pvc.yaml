# A class whose volumes are encrypted, and a PVC. The cluster needs a keyring; see docs/how-to/encrypt-data.md.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block-encrypted
provisioner: block.csi.curve.io
allowVolumeExpansion: true
parameters:
  encrypted: "true"
  csi.storage.k8s.io/fstype: xfs
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: secret-data
spec:
  storageClassName: curve-block-encrypted
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
