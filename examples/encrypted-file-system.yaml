# An encrypted file system, and its StorageClass. The cluster needs a keyring; see docs/how-to/encrypt-data.md.
apiVersion: operator.curve.io/v1
kind: CurveFilesystem
metadata:
  name: encrypted
  namespace: curve-system
spec:
  clusterName: curve
  encrypted: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-fs-encrypted
provisioner: fs.csi.curve.io
volumeBindingMode: Immediate
allowVolumeExpansion: true
parameters:
  filesystem: encrypted
