# Two pods on different nodes share a raw block device. Both can read, and the one that last took ownership can write.
# The class is in shared-disk/storage-class.yaml.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: disk
spec:
  accessModes: [ReadWriteMany]
  volumeMode: Block
  storageClassName: curve-block-fenced
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: disk
spec:
  replicas: 2
  serviceName: disk
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: disk}
  template:
    metadata:
      labels: {app: disk}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app: disk}
      containers:
      - name: main
        image: docker.io/library/python:3.15-slim
        command: [sleep, infinity]
        volumeDevices:
        - {name: disk, devicePath: /dev/shared}
        volumeMounts:
        - {name: token, mountPath: /run/curve, readOnly: true}
      volumes:
      - name: disk
        persistentVolumeClaim: {claimName: disk}
      - name: token
        projected:
          sources:
          - serviceAccountToken: {audience: block.csi.curve.io, path: token}
