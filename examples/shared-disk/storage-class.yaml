# A pod must take ownership of a ReadWriteMany volume of this class before it can write.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block-fenced
provisioner: block.csi.curve.io
allowVolumeExpansion: true
parameters:
  writeOwnership: explicit
