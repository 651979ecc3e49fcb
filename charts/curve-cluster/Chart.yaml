apiVersion: v2
name: curve-cluster
description: A Curve storage cluster, a shared file system, and their StorageClasses
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [storage, block, csi, curve]
