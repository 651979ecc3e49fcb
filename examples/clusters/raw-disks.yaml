# Blank, dedicated disks in three racks. See docs/how-to/choose-disks.md.
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: curve
  namespace: curve-system
spec:
  metaserver: {}  # Needed only for shared file systems.
  storage:
    rebuildBytesPerSecond: 500Mi  # For each disk. The default is 200Mi.
    nodes:
    - name: node-1
      zone: rack-1
      devices:
      - name: /dev/disk/by-id/nvme-serial-1a
      - name: /dev/disk/by-id/nvme-serial-1b
    - name: node-2
      zone: rack-2
      devices:
      - name: /dev/disk/by-id/nvme-serial-2a
      - name: /dev/disk/by-id/nvme-serial-2b
    - name: node-3
      zone: rack-3
      devices:
      - name: /dev/disk/by-id/nvme-serial-3a
      - name: /dev/disk/by-id/nvme-serial-3b
