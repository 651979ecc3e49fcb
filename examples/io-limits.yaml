# A block PVC with I/O limits, and a VolumeAttributesClass that raises them. See docs/how-to/set-quotas.md.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-block-limited
provisioner: block.csi.curve.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  iops: "500"
  bandwidth: 20Mi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: limited
spec:
  storageClassName: curve-block-limited
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
# This kind needs Kubernetes 1.34 or later.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: curve-fast
driverName: block.csi.curve.io
parameters:
  iops: "2000"
  bandwidth: 100Mi
