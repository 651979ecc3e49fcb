# A PersistentVolume for a volume that is alive in Curve, but has lost its own. The PVC that `claimRef` names binds to it
# when you deploy the application. If that PVC exists already and is not Pending, delete it first.
#
# `kubectl curve restore --all-namespaces --list` prints the name, the volumeHandle and the storage of each such volume.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-0a1b2c
  annotations:
    # The same as `driver`. Without it, the policy Delete has no effect.
    pv.kubernetes.io/provisioned-by: block.csi.curve.io
spec:
  claimRef: {namespace: shop, name: data}
  capacity: {storage: 1Gi}
  # Take these three from the manifest of the PVC.
  storageClassName: curve-block
  accessModes: [ReadWriteOnce]
  volumeMode: Filesystem
  # Change it to the policy of the StorageClass when you have checked the data. Also copy any mountOptions of that class.
  persistentVolumeReclaimPolicy: Retain
  csi:
    # For a shared volume, whose handle has slashes, use fs.csi.curve.io.
    driver: block.csi.curve.io
    volumeHandle: 1.5c1f0e5a72d94b368c1f0e5a72d94b36.default.1f
    # Copy these parameters if the StorageClass has them.
    # volumeAttributes: {encrypted: "true", writeOwnership: explicit}
  # The handle of a local volume has POOL@NODE. Its pods must run on that node.
  # nodeAffinity:
  #   required:
  #     nodeSelectorTerms:
  #       - matchExpressions: [{key: topology.block.csi.curve.io/node, operator: In, values: [NODE]}]
