"""PVCs that restore themselves from the backups of a former cluster.

An administrator names that cluster in `spec.backup.restoreFrom` of the CurveCluster. A new PVC is then filled from the
newest backup of its namespace and name. It stays Pending for as long as it is uncertain which backup that is.

- `controller` wraps a driver's controller service, and adds the backup to a CreateVolume request as its source.
- `adopted_volumes` makes a PVC wait whose own volume has survived the loss of Kubernetes.
- `catalog` chooses the backup by `curve_kube.restore_rules`, and performs no I/O.
- `listing` reads the catalog from the snapshotclone service, once for all the PVCs that are created together.
- `records` remembers the choice for repeated calls, and that a PVC has had its backup.
"""
