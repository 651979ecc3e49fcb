apiVersion: v2
name: curve-operator
description: The operator that deploys and manages Curve storage clusters and shared file systems
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [storage, block, csi, curve]
