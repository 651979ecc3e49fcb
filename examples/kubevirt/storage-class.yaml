# A class for the disks of virtual machines, whose images expect 512-byte sectors.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-vm
provisioner: block.csi.curve.io
allowVolumeExpansion: true
parameters:
  sectorSize: "512"
