# UNTESTED: this profile has never been used with KubeVirt or its Containerized Data Importer (CDI).
# CDI creates an empty StorageProfile for each StorageClass. Apply storage-class.yaml first, and then this file.
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata:
  name: curve-vm
spec:
  claimPropertySets:
  # Live migration attaches the disk to two nodes.
  - accessModes: [ReadWriteMany]
    volumeMode: Block
  - accessModes: [ReadWriteOnce]
    volumeMode: Block
  cloneStrategy: csi-clone
  snapshotClass: curve-snapshot
