apiVersion: v2
name: curve
description: The Curve operator, a storage cluster, a shared file system and the CSI drivers
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.30.0-0"
keywords: [storage, block, filesystem, csi, curve]
