apiVersion: v2
name: curve-csi
description: CSI drivers for Curve block volumes and shared file systems, with the per-node volume host and keeper
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [storage, block, filesystem, csi, curve]
