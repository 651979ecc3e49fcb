apiVersion: v2
name: curve
description: Curve in one release, with the operator, a storage cluster, a shared file system and the CSI drivers
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [storage, block, filesystem, csi, curve]
# The directory charts/ has symbolic links to these, so a checkout needs no `helm dependency build`. Tools that drop
# symbolic links, such as Flux, use the repository paths.
dependencies:
- {name: curve-operator, alias: operator, version: 0.2.0, repository: "file://../curve-operator", condition: operator.enabled}
- {name: curve-cluster, alias: cluster, version: 0.2.0, repository: "file://../curve-cluster", condition: cluster.enabled}
- {name: curve-csi, alias: csi, version: 0.2.0, repository: "file://../curve-csi", condition: csi.enabled}
