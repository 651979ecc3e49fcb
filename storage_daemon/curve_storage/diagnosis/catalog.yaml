# The kinds of findings, by code. `catalog.Entry` describes the fields.
#
# The order matters: among the causes that have the same effect on a PVC, `explain` names the earlier one first. Root
# causes therefore come before their symptoms. Tenants see these texts, so only a `headline` may contain names.
#
# Run `make docs` after a change: the alert rules, their runbooks and the page of health reasons use this file.

class_missing:
  <<: &pending
    effect: stuck
    own: true
    runbook: troubleshooting/pvcs-and-pods.md#a-pvc-stays-pending
  link: class
  summary: The PVC's StorageClass does not exist.
  headline: ["The StorageClass of PVC {} does not exist."]
  scope: claim
  remedy: Create the class, or recreate the PVC with a class that `kubectl get storageclass` lists.
driver_missing:
  <<: *pending
  link: driver
  summary: The CSI driver is not installed.
  remedy: Install the driver with the Helm value csi.enabled, or correct the provisioner of the StorageClass.
controller_down:
  <<: *pending
  link: driver
  summary: No CSI controller is ready.
  remedy: Check the events and logs of the CSI controller's pods.
waiting_for_consumer:
  <<: *pending
  severity: info
  link: PVC
  summary: The PVC is waiting for its first pod.
  scope: claim
  remedy: Create a pod that uses the PVC.
waiting_for_promotion:
  <<: *pending
  severity: info
  link: PVC
  summary: The PVC is at a standby site, and is usable only after a promotion.
  scope: claim
  remedy: >-
    Nothing is wrong, unless you want to fail over with `kubectl curve replication promote`. If the PVC still waits after
    that, restore it from a backup, or accept an empty volume with the annotation csi.curve.io/awaits-data=false.
  runbook: how-to/standby-site.md
claim_migrating:
  <<: *pending
  severity: info
  link: PVC
  summary: The PVC is being migrated, and no pod can start with it.
  scope: claim
  remedy: >-
    Wait for `kubectl curve migrate`. If that command has stopped, repeat it, or cancel it with
    `kubectl curve migrate pvc/NAME --back-to PV`.
  runbook: how-to/migrate.md#when-something-fails
claim_in_use:
  <<: *pending
  severity: info
  link: PVC
  summary: The PVC cannot be deleted while pods use it.
  scope: claim
  remedy: Delete those pods.
claim_kept_for_snapshot:
  <<: *pending
  severity: info
  link: PVC
  summary: The PVC cannot be deleted while a VolumeSnapshot of it is not ready.
  scope: claim
  remedy: Wait for the snapshot, or cancel it with `kubectl delete volumesnapshot`.
  runbook: troubleshooting/pvcs-and-pods.md#a-volumesnapshot-fails

node_down:
  leads: true
  effect: degraded
  link: disks
  summary: A node is down.
  headline: ["Node {} is down.", "Nodes {} are down."]
  explains:
    [chunkserver_unstable, chunkserver_offline, local_volumes_unavailable, node_not_ready, node_plugin_down,
     etcd_unavailable, mds_unreachable, pod_not_ready, metrics_unreachable, node_cordoned, node_tainted,
     kubelet_unreachable, mds_unknown, dns_unavailable]
  remedy: >-
    Check the node's power and network, and start it. If it will not return,
    [replace it](../how-to/recover-from-node-failure.md). If most nodes will not, run `kubectl curve rescue NODE...`.
  remedy_without_kubernetes: >-
    Check the node's power and network, and start it. If it will not return, replace it. If most nodes will not, run
    `curve rescue NODE...`.
  runbook: how-to/recover-from-node-failure.md
node_silent:
  leads: true
  summary: A node does not respond.
  headline: ["Node {} does not respond.", "Nodes {} do not respond."]
  explains:
    [chunkserver_unstable, etcd_unavailable, mds_unreachable, mds_unknown, dns_unavailable, pod_not_ready,
     metrics_unreachable]
  remedy: >-
    Check the node's power and network. If the node is running, check that the metrics ports of its daemons are
    reachable.
  runbook: how-to/diagnose.md#when-facts-are-missing
node_cordoned: &refusing
  effect: degraded
  link: disks
  summary: A node is cordoned, so Curve's daemons cannot start on it.
  headline:
    - Node {} is cordoned, so Curve's daemons cannot start on it.
    - Nodes {} are cordoned, so Curve's daemons cannot start on them.
  explains:
    [chunkserver_unstable, chunkserver_offline, local_volumes_unavailable, etcd_unavailable, mds_unreachable,
     pod_not_ready]
  remedy: Uncordon the node when its maintenance has ended.
  runbook: how-to/nodes-and-disks.md#drain-a-node
node_tainted:
  <<: *refusing
  summary: A node has a taint, so Curve's daemons cannot start on it.
  headline:
    - Node {} has a taint, so Curve's daemons cannot start on it.
    - Nodes {} have taints, so Curve's daemons cannot start on them.
  remedy: Remove the taint, or add a toleration to the daemons' `placement` in the CurveCluster.
  runbook: troubleshooting/cluster.md#the-cluster-does-not-become-ready
earlier_data:
  severity: critical
  leads: true
  summary: A new cluster does not start, because its nodes hold an earlier cluster's data, or lack the data to adopt.
  explains:
    [mds_unreachable, mds_unknown, dns_unavailable, pod_not_ready, controller_down, provisioning_failed, claim_pending,
     resource_not_serving, resource_waiting]
  remedy: >-
    Adopt that data or erase it, by naming the earlier cluster's ID in `cluster.spec.earlierData` of the Helm values.
    If the data to adopt is missing, mount its disks or correct their paths.
  runbook: how-to/install.md#nodes-with-an-earlier-clusters-data
etcd_unavailable:
  severity: critical
  effect: may_block
  link: metadata service
  summary: etcd does not answer, so volumes cannot be created or attached.
  explains: &without_mds
    [provisioning_failed, claim_pending, attach_failed, mount_failed, volume_stalled, snapshot_failed, schedule_failing,
     resource_not_serving, metadata_backup_failed, maintenance_failing]
  remedy: >-
    Start the etcd members that are down, and check the network between them and the MDS. If most of their nodes are
    permanently lost, run `kubectl curve rescue NODE...`.
  remedy_without_kubernetes: >-
    Start the etcd members that are down, and check the network between them and the MDS. If most of them are
    permanently lost, start an empty etcd and run `curve metadata restore FILE`.
  runbook: CurveEtcdQuorumLost
mds_unreachable:
  severity: critical
  effect: may_block
  link: metadata service
  summary: No MDS leader answers, so volumes cannot be created or attached.
  explains: *without_mds
  remedy: >-
    Check that the MDS and a majority of the etcd members are running and reachable. If most of their nodes are
    permanently lost, run `kubectl curve rescue NODE...`.
  remedy_without_kubernetes: >-
    Check that the MDS and a majority of the etcd members are running and reachable. If most etcd members are
    permanently lost, start an empty etcd and run `curve metadata restore FILE`.
  runbook: CurveNoMdsLeader
dns_unavailable:
  severity: critical
  effect: may_block
  link: metadata service
  summary: DNS does not answer, so new connections to the MDS fail.
  explains: *without_mds
  remedy: Repair the DNS service, such as CoreDNS in kube-system, and check that NetworkPolicies allow requests to it.
  runbook: how-to/diagnose.md#when-facts-are-missing
restore_waiting:
  effect: may_block
  link: volume
  summary: The volume's restore cannot read its backup, so reads of data that is not restored yet wait or fail.
  explains: [volume_stalled, volume_io_errors]
  remedy: >-
    Remove the cause that `curve backup tasks` names. The restore then continues automatically. If the backup is gone for
    good, keep what the volume has, and fill the rest with zeros: `curve backup restore ID PATH --partial`. If its bucket
    is gone too, set another backup target first.
  runbook: how-to/manage-backups.md#use-a-volume-while-it-is-restored
metadata_lost: &metadata
  effect: may_block
  link: metadata service
  summary: etcd has no pool, but disks of an existing cluster are trying to register.
  remedy: >-
    Leave the disks unchanged, and [restore a backup of the metadata](../how-to/recover-metadata.md#restore-the-metadata)
    with `curve metadata restore`.
  explains: *without_mds
  runbook: CurveMetadataOutdated
metadata_outdated:
  <<: *metadata
  summary: The MDS refuses to serve, because the metadata is older than the data.
  remedy: >-
    Leave the disks unchanged, and
    [recover the metadata](../troubleshooting/metadata.md#the-metadata-is-older-than-the-data).
metadata_restoring:
  <<: *metadata
  summary: The cluster's metadata is being restored.
  remedy: Follow the restore with `curve metadata status`, which says what it is waiting for.

pool_missing:
  <<: *pending
  link: volume
  summary: The pool of the StorageClass does not exist.
  remedy: Correct the parameter `pool`, or add that pool and its disks to the cluster.
filesystem_missing:
  <<: *pending
  link: volume
  summary: The PVC's file system does not exist or is not ready.
  remedy: >-
    Read the conditions of the CurveFilesystem. If there is none, create it, or correct the parameter `filesystem` of the
    StorageClass.
claim_too_large:
  <<: *pending
  link: volume
  summary: The PVC requests more space than its pool has in total.
  headline: ["PVC {} requests more space than its pool has in total."]
  scope: claim
  remedy: Recreate the PVC with a smaller size.
capacity_exhausted:
  <<: *pending
  link: volume
  summary: The pool has no room for a volume of this size.
  headline: ["Pool {} has no room for a new volume.", "Pools {} have no room for new volumes."]
  remedy: Request less space, delete volumes or add disks.
volume_missing:
  <<: *pending
  severity: critical
  link: volume
  summary: The PVC's volume does not exist.
  remedy: If it was deleted, recover it from the trash or restore a backup.
  runbook: how-to/recover-deleted-data.md#recover-a-volume-without-a-pvc
pod_unschedulable:
  <<: &starting
    effect: stuck
    own: true
    link: attachment
    runbook: troubleshooting/pvcs-and-pods.md#a-pod-stays-in-containercreating
  summary: The PVC's pod cannot be scheduled.
  headline: ["The pod of PVC {} cannot be scheduled."]
  scope: claim
  remedy: Remove the obstacle that the scheduler reports.
node_not_ready:
  <<: *starting
  link: node plugin
  summary: The PVC's node is not ready.
  headline: ["Node {} is not ready.", "Nodes {} are not ready."]
  explains: [pod_not_ready, metrics_unreachable]
  remedy: >-
    Restart the node. If it is powered off and its pods stay,
    [move them](../how-to/recover-from-node-failure.md#move-pods-manually) with the taint node.kubernetes.io/out-of-service.
  runbook: how-to/recover-from-node-failure.md
node_plugin_down:
  <<: *starting
  link: node plugin
  summary: No CSI node plugin is ready on the pod's node.
  remedy: >-
    Check the node plugin's pod on that node, and the tolerations and node selector of its DaemonSet. If the pod runs,
    check the [kubelet directory](../how-to/install.md#a-different-kubelet-directory) with `kubectl curve preflight`.
attached_elsewhere:
  <<: *starting
  summary: The volume is still in use on another node.
  headline: ["PVC {} is still in use on another node."]
  scope: claim
  remedy: Stop the pod that uses it there. If a rolling update keeps that pod, give the Deployment the strategy Recreate.
database_in_use:
  <<: *starting
  link: PVC
  summary: A pod cannot open an SQLite or LMDB database, because another node has it open.
  headline: ["A database in PVC {} is open on another node."]
  scope: claim
  remedy: If that node does not respond, repair or fence it. Otherwise run the database's pods on one node, with the strategy Recreate.
  runbook: reference/posix-compatibility.md#sqlite-and-lmdb

volume_fenced: &failing
  severity: critical
  effect: stuck
  own: true
  link: data process
  summary: A node has lost its access, so all of its I/O fails.
  remedy: Delete the pod on that node. Without Kubernetes, unmount and detach the volume there.
  runbook: CurveVolumeIOErrors
volume_failed:
  <<: *failing
  summary: The data process has failed.
  remedy: Read the log of the volume host on that node, and then restart the pod.
volume_broken:
  <<: *failing
  summary: The volume's file system has become read-only after an error, or has shut down.
  remedy: >-
    Curve restarts pods that have an owner. Delete any other pod that uses the volume. The node's kernel log shows the
    error.
  runbook: troubleshooting/volumes.md#a-file-system-is-read-only-or-has-shut-down
network_partition:
  severity: critical
  effect: stuck
  link: network
  summary: Running storage servers appear to be cut off by the network.
  explains: [copyset_unavailable, replica_behind, volume_stalled]
  remedy: Check the links, firewalls and NetworkPolicies between the nodes, especially for the data ports.
  runbook: troubleshooting/volumes.md#io-waits
copyset_unavailable:
  effect: stuck
  link: replicas
  summary: Some data has no quorum, so its I/O waits.
  explains: [volume_stalled, attach_failed, mount_failed, unsent_writes_old, resource_not_serving, maintenance_failing]
  remedy: >-
    Start the chunkservers or metaservers that are down, and do not erase their disks. If they are permanently lost, run
    `curve rescue`.
  runbook: CurveDataUnavailable
local_volumes_unavailable:
  effect: may_block
  link: replicas
  summary: A local disk is down or full, so the I/O of its volumes waits.
  explains: [volume_stalled, attach_failed, mount_failed]
  detail: Other volumes are not affected.
  remedy: >-
    Bring the node or disk back, or free up space on it. If it is permanently lost,
    [declare it lost](../how-to/pools.md#recover-from-a-lost-local-disk) with `curve rescue`.
  runbook: CurveLocalVolumesUnavailable
data_rescued:
  effect: degraded
  link: replicas
  summary: Data was rescued from a minority of its replicas, and may lack its last writes.
  remedy: >-
    Let the applications check their data, and run `curve fs fsck --data` on each file system, or restore a backup.
    Then run `curve rescue --accept`. Until then, the trash is not purged, even if space runs out.
  runbook: CurveDataRescued
data_lost:
  severity: critical
  effect: degraded
  link: replicas
  summary: Volumes have lost data that had no replica outside the lost disks, and reads and writes of it fail.
  explains: [volume_broken, attach_failed, mount_failed, backup_failed, backup_stale]
  remedy: >-
    Restore each from a backup, or delete it with its snapshots. To keep what is left, replace the lost parts with zeros:
    `curve rescue --accept-loss VOLUME`.
  runbook: CurveDataLost
files_lost:
  severity: critical
  effect: degraded
  link: replicas
  summary: A shared file system has lost files or metadata that had no replica outside the lost disks.
  explains: [mount_failed, maintenance_failing, backup_failed, backup_stale]
  remedy: >-
    Delete the file system, and restore its PVCs from backups. If only an object store is affected, you can keep the
    other files with `curve rescue --accept-loss VOLUME`, which ends the mounts, and `curve fs rebuild-store VOLUME`.
  runbook: CurveDataLost
volumes_damaged:
  effect: degraded
  link: replicas
  summary: A volume with one replica has corrupt blocks, and reads of them fail.
  remedy: Restore the volume from a backup, or let the application copy its data again. Check the disk.
  runbook: CurveVolumesDamaged
disk_full:
  severity: critical
  effect: may_block
  link: space
  summary: A disk of the pool is full, so writes that need space wait.
  headline:
    - Pool {} is full on at least one disk, so writes that need space wait.
    - Pools {} are full on at least one disk, so writes that need space wait.
  explains: [pool_nearly_full, capacity_exhausted, snapshots_block_writes, replica_behind, volume_stalled]
  remedy: >-
    Add disks, or [free space](../troubleshooting/volumes.md#a-disk-is-full) by deleting volumes or snapshots or purging
    the trash.
  runbook: CurvePoolFull
snapshots_block_writes:
  severity: critical
  effect: may_block
  link: space
  summary: Writes wait, because the PVC's snapshots take space that is promised to other PVCs.
  explains: [volume_stalled]
  detail: A disk is nearly full, and the rest of it is kept for the PVCs that store no more than their size.
  thresholds: {percent: 90}
  remedy: Delete snapshots of the PVC and clones that were made from them, or [add disks](../how-to/nodes-and-disks.md#add-disks-or-nodes).
  runbook: CurvePoolFull
key_missing:
  severity: critical
  effect: may_block
  link: volume
  summary: The keyring lacks the key of an encrypted volume or file system, which therefore cannot be mounted.
  explains: [attach_failed, mount_failed]
  detail: Its data is intact, and pods that have it mounted continue.
  remedy: >-
    Add the key again with `curve key merge`. `curve key list` shows which one is missing. If you have no copy, do not
    restart the MDS, and [declare the key lost](../how-to/encrypt-data.md#if-you-have-no-copy-of-the-key) with
    `curve key rotate --lost`.
  runbook: CurveKeyMissing
quota_exceeded:
  effect: stuck
  own: true
  link: space
  summary: The PVC is full, or nearly so.
  headline: ["PVC {} is full, or nearly so."]
  scope: claim
  thresholds: {percent: 99}
  remedy: Expand the PVC, or delete files.
  runbook: CurveClaimFull
object_store_unavailable:
  severity: critical
  effect: stuck
  link: object store
  summary: Requests to an object store fail.
  headline:
    - Requests to the object store of file system {} fail.
    - Requests to the object stores of file systems {} fail.
  explains: [volume_stalled, mount_failed, unsent_writes_old, resource_not_serving, maintenance_failing]
  remedy: >-
    Check that the store is running and reachable, and that its credentials are valid. If it is permanently lost,
    [restore the PVCs](../how-to/restore-backups.md#replace-a-pvc) in another file system, with
    `kubectl curve restore --replace PVC --from backup --class OLD=NEW`.
  runbook: CurveObjectStoreUnavailable
file_store_full:
  effect: may_block
  link: space
  summary: The object store of a file system is nearly full.
  headline: ["The object store of file system {} is nearly full."]
  thresholds: &filling {percent: 85, forecast_percent: 60, forecast_days: 4}
  remedy: >-
    Delete files and [reclaim their space](../how-to/file-systems.md#reclaim-space),
    [raise the capacity](../how-to/file-systems.md#set-the-capacity) or
    [add a store](../how-to/tune-a-file-system.md#add-object-stores).
  runbook: CurveFileStoreFillingUp

volume_io_errors:
  <<: *failing
  summary: Requests fail with I/O errors.
  remedy: Read the log of the volume host on that node.
volume_stalled:
  <<: *failing
  effect: symptom
  summary: I/O is waiting.
  remedy: Resolve the other findings of `curve doctor`. The log of the volume host says what the requests are waiting for.
  runbook: CurveVolumeStalled
provisioning_failed:
  <<: *pending
  effect: symptom
  link: volume
  summary: The volume could not be created.
  headline: ["The volume of PVC {} could not be created."]
  scope: claim
  remedy: >-
    Follow the advice in the driver's message. Kubernetes retries automatically. If the PVC waits for a former cluster's
    backup that is permanently lost, accept an empty volume with the annotation csi.curve.io/restore-from=none.
claim_pending:
  <<: *pending
  severity: info
  effect: symptom
  link: volume
  summary: The volume has not been created yet.
  scope: claim
  remedy: A restore or a copy can take long. Otherwise, read the logs of the CSI controller.
attach_failed:
  <<: *starting
  effect: symptom
  own: false
  summary: The volume could not be attached.
  remedy: Follow the advice in the pod's events. Kubernetes retries automatically.
mount_failed:
  <<: *starting
  effect: symptom
  link: node plugin
  summary: The volume could not be mounted.
  headline: ["PVC {} could not be mounted."]
  scope: claim
  remedy: Follow the advice in the pod's events. Kubernetes retries automatically.

throttled:
  severity: info
  effect: slow
  own: true
  link: limits
  summary: The PVC has reached its I/O limit.
  remedy: Raise the limit with a VolumeAttributesClass, or with `curve volume throttle`.
  runbook: how-to/diagnose.md#why-is-a-pvc-slow
disk_slow:
  effect: slow
  link: disks
  summary: A disk is slow.
  headline: ["Disk {} is slow.", "Disks {} are slow."]
  explains: [replica_behind]
  thresholds: {milliseconds: 100, factor: 5}
  remedy: >-
    Check the kernel log of its node and what else uses the disk. If it stays slow,
    [replace it](../how-to/nodes-and-disks.md#replace-a-disk).
  runbook: CurveDiskSlow
noisy_neighbor:
  effect: slow
  link: disks
  summary: Another workload keeps the same disks busy.
  remedy: Limit the I/O of that workload, or add disks.
  runbook: how-to/diagnose.md#why-is-a-pvc-slow
object_store_slow:
  effect: slow
  link: object store
  summary: The object store answers slowly.
  remedy: Check the load of the store and the network to it. For reads, enlarge or warm up the cache.
  runbook: how-to/diagnose.md#why-is-a-pvc-slow
high_latency:
  effect: slow
  own: true
  summary: Requests are slow.
  remedy: Check the CPU and the network of the nodes, or reduce the number of concurrent requests.
  runbook: how-to/diagnose.md#why-is-a-pvc-slow

disk_erased:
  effect: degraded
  link: disks
  summary: A disk was erased or replaced.
  headline: ["Disk {} was erased or replaced.", "Disks {} were erased or replaced."]
  explains: &without_disk
    [copyset_unavailable, copyset_degraded, recovery_stuck, drain_stuck, pod_not_ready, metrics_unreachable]
  detail: An empty disk has registered in its place. Data that still has a quorum is rebuilt without a command.
  remedy: Unless you can put the data back, declare it lost with `curve rescue`, which first shows what would be lost.
  runbook: CurveDiskOffline
disk_error:
  effect: degraded
  link: disks
  summary: A disk has failed.
  headline: ["Disk {} has failed.", "Disks {} have failed."]
  explains: *without_disk
  detail: >-
    Its chunkserver is down, a write has hung for {hung_minutes:g} minutes, or the disk has failed {failures} times in
    {failure_days} days. Its replicas are moved to other disks that can take them, unless several disks reported
    errors at the same time.
  remedy: >-
    If several disks have failed together, look for a common cause. Otherwise,
    [replace the disk](../how-to/nodes-and-disks.md#replace-a-disk). If data has no quorum left, run `curve rescue`.
  runbook: CurveDiskFailing
chunkserver_offline:
  <<: &offline
    effect: degraded
    link: disks
    runbook: CurveDiskOffline
  summary: A disk is offline.
  headline: ["Disk {} is offline.", "Disks {} are offline."]
  explains: *without_disk
  detail: It has been down so long that Curve rebuilds its replicas, if other disks in suitable zones have room.
  remedy: >-
    Restart it, [recover its node](../how-to/recover-from-node-failure.md) or [remove it](../how-to/nodes-and-disks.md#remove-a-disk-or-node).
    Without Kubernetes, remove it with `curve chunkserver drain`. If data has no quorum left, run `curve rescue`.
chunkserver_unstable:
  <<: *offline
  summary: A disk has stopped sending heartbeats.
  headline: ["Disk {} has stopped sending heartbeats.", "Disks {} have stopped sending heartbeats."]
  explains: *without_disk
  remedy: >-
    Check its pod and its node, and restart it. If it is permanently lost and data has no quorum, run `curve rescue`.
replica_behind:
  <<: &redundancy
    effect: degraded
    link: replicas
    remedy: Follow the repair with `curve scheduler status`. If nothing is running, add a disk in another zone.
    runbook: CurveRedundancyReduced
  summary: A running disk lacks the latest writes.
  headline: ["Disk {} lacks the latest writes.", "Disks {} lack the latest writes."]
  detail: >-
    Its replicas have stored no new writes for {lag_seconds:g} seconds. The disk is hanging or full, leaders cannot
    reach it, or it is receiving Raft snapshots after a long outage.
  remedy: >-
    Check the disk and its network, and do not stop any other. Drain it if this persists, or if a clone of it has run
    elsewhere.
replica_halted:
  <<: *redundancy
  summary: Replicas need a newer version of Curve.
  detail: They have stopped at [data from that version](../development/formats.md#data-from-a-newer-version).
  remedy: Upgrade their daemon. They then resume automatically, without data loss.
  runbook: CurveUpgradeStuck
replica_lost:
  <<: *redundancy
  summary: Replicas are corrupt or missing.
  detail: Curve rebuilds them from the others. If this recurs on one chunkserver, its disk may be faulty.
copyset_degraded:
  <<: *redundancy
  summary: Some data has too few replicas.
zone_shared:
  <<: *redundancy
  summary: Some data has two replicas in one zone.
  detail: This happens when the zone of a chunkserver changes.
recovery_stuck:
  <<: *redundancy
  summary: Lost replicas cannot be rebuilt.
  detail: No disk with free space is in a suitable zone.
  remedy: Restart the failed disk, or [add one](../how-to/nodes-and-disks.md#add-disks-or-nodes) in its zone.
  runbook: CurveRebuildStuck
scheduler_off:
  <<: *redundancy
  summary: Repairs are waiting for a disabled scheduler.
  remedy: Run `curve scheduler enable` with the name of the scheduler.
  runbook: CurveRecoveryDisabled
unsent_writes_old:
  effect: degraded
  link: object store
  summary: Written data has not left its node for a long time.
  thresholds: {minutes: 5}
  remedy: Keep the node running, and check the object store and the metaservers.
  runbook: CurveUnsentWritesOld

blocks_unrepairable:
  severity: critical
  summary: Corrupt blocks have no good replica.
  remedy: Start any replicas that are down. Otherwise, restore the volume in the chunkserver's log from a backup.
  runbook: CurveUnrepairableBlocks
pool_nearly_full:
  summary: A pool is nearly full.
  headline: ["Pool {} is nearly full.", "Pools {} are nearly full."]
  explains: [capacity_exhausted]
  thresholds: *filling
  remedy: Delete volumes or snapshots, purge the trash, or [add disks](../how-to/nodes-and-disks.md#add-disks-or-nodes).
  runbook: CurvePoolFillingUp
drain_stuck:
  summary: A disk cannot be drained.
  headline: ["Disk {} cannot be drained.", "Disks {} cannot be drained."]
  detail: No other disk can take its replicas.
  remedy: >-
    Add a disk in its zone, cancel the drain with `curve chunkserver activate`, or
    [replace the disk](../how-to/nodes-and-disks.md#replace-a-disk) without draining it.
  runbook: CurveRebuildStuck
keyring_unreadable:
  summary: The MDS cannot read its keyring.
  detail: Nothing encrypted can be created, or mounted after the next restart of the MDS.
  remedy: >-
    Put the keyring back from your copy. If you have none,
    [create a new one and declare the old key lost](../how-to/encrypt-data.md#if-you-have-no-copy-of-the-key).
  runbook: CurveKeyMissing
keyring_outdated:
  summary: The keyring lacks a key that is needed or was active last, or its active key has been replaced.
  detail: Nothing encrypted can be created, and no rotation begins.
  remedy: Correct the keyring as `curve status` says, and do not restart the MDS until then.
  runbook: CurveKeyMissing
clock_wrong:
  summary: The clock of a node is wrong.
  detail: It differs from most others by more than {skew_seconds:g} seconds. I/O is not affected.
  remedy: Set up time synchronization on that node.
  runbook: CurveClockSkew
memory_request_low:
  summary: A volume host uses more memory than it requests.
  detail: The scheduler counts that memory as free, so other pods on the node may be evicted.
  remedy: >-
    Raise the Helm value `csi.volumehost.expectedVolumes` to
    [reserve memory for each volume](../reference/resources.md#memory-for-attached-volumes).
  runbook: CurveMemoryRequestLow
backup_store_unavailable:
  summary: The backup target is failing, so no backups can be made.
  explains:
    [backup_failed, backup_stale, metadata_backup_failed, restore_waiting, snapshot_failed, schedule_failing]
  remedy: >-
    Check that the store is reachable, and that its credentials are valid. If it is permanently lost,
    [set another backup target](../how-to/back-up.md#set-the-backup-target). `curve backup cancel` ends a task that waits for it.
  runbook: CurveBackupStoreUnavailable
backup_failed:
  summary: The latest backup of a volume has failed.
  remedy: Remove the cause, and repeat the backup.
  runbook: how-to/manage-backups.md
backup_lacks_blocks:
  summary: The latest backup of a volume is damaged, because some blocks of the volume cannot be read.
  remedy: Overwrite or delete that data in the volume, or restore its last intact backup. The next backup is then intact.
  runbook: how-to/manage-backups.md#bad-blocks-in-a-volume
volume_lacks_blocks:
  summary: A volume has zeros in place of blocks that were lost, either with its disks or in the source of its data.
  remedy: Check or repair the data in those bytes, and then run `curve volume label PATH snapshotclone.lost=`.
  runbook: how-to/manage-backups.md#bad-blocks-in-a-volume
backup_damaged:
  summary: Backups have vanished from the backup target, or have lost data there.
  remedy: Find out what has changed the store. Recover the objects, or make a new backup and delete the damaged ones.
  runbook: CurveBackupDamaged
metadata_backup_failed:
  summary: The latest backup of the cluster's metadata has failed.
  explains: [backup_stale]
  remedy: Remove the cause that the message names.
  runbook: CurveBackupStale
backup_stale:
  summary: The latest backup of the cluster's metadata is old.
  thresholds: {hours: 26}
  remedy: See the cause in `curve status`, or in the condition BackedUp of the CurveCluster.
  runbook: CurveBackupStale
claims_unprotected:
  summary: PVCs have no backup.
  headline: ["PVC {} has no backup.", "PVCs {} have no backup."]
  own: true
  thresholds: {hours: 36}
  remedy: >-
    [Set a backup target](../how-to/back-up.md#set-the-backup-target), or fix what
    `kubectl get curvesnapshotschedules -A -o wide` reports. If a PVC needs no backups, give it or its namespace the label
    operator.curve.io/backup=false.
  runbook: CurveClaimsUnprotected
replication_superseded:
  severity: critical
  summary: Both sites of a replication are primary, and this one has outdated data.
  remedy: >-
    Stop the application at this site, and [demote it](../how-to/standby-site.md#bring-the-failed-site-back) with
    `--force`.
  runbook: CurveReplicationSuperseded
replication_lagging:
  summary: The newest point of a replication is old, so a failover would lose more than intended.
  thresholds: {intervals: 5}
  remedy: >-
    Remove the cause that the [status](../how-to/standby-site.md#when-something-fails) gives at either site. If the
    primary site is lost,
    [fail over](../how-to/standby-site.md#fail-over-after-a-disaster) with `curve replication promote --force`. That also
    takes back a demotion. If the standby site is lost, [stop replicating](../how-to/standby-site.md#stop-replicating):
    delete the CurveReplication or, without Kubernetes, run `curve replication delete`.
  runbook: CurveReplicationLagging
certificate_expiring:
  summary: A certificate expires soon.
  thresholds: {days: 14}
  remedy: >-
    Repair the operator, which renews it, or [reissue the certificate](../how-to/secure-a-cluster.md#rotate-certificates). Without
    Kubernetes, renew it yourself.
  runbook: CurveCertificateExpiring
snapshot_failed:
  own: true
  summary: A snapshot could not be taken.
  headline: ["The snapshot {} could not be taken."]
  scope: claim
  remedy: Follow the advice in the driver's message.
  runbook: troubleshooting/pvcs-and-pods.md#a-volumesnapshot-fails
snapshot_pending:
  own: true
  summary: A snapshot has not been started.
  headline: ["The snapshot {} has not been started."]
  scope: claim
  thresholds: {minutes: 15}
  remedy: >-
    Check that a [snapshot controller](../how-to/install.md#the-snapshot-controller) and the CSI controller run, or give
    the snapshot up with `kubectl delete volumesnapshot`.
  runbook: troubleshooting/pvcs-and-pods.md#a-volumesnapshot-fails
mount_silent:
  summary: A mount no longer responds, but is still registered.
  headline: ["A mount of file system {} no longer responds.", "Mounts of the file systems {} no longer respond."]
  thresholds: {minutes: 5}
  remedy: >-
    Start its node. Until then, the mount keeps its locks on databases, and blocks the drain of a store and the deletion of
    the file system. If the node will not return, run `curve fs release`, which discards the mount's unsynced writes.
  runbook: how-to/recover-from-node-failure.md#release-the-locks-of-a-failed-mount
schedule_failing:
  summary: A snapshot schedule is failing.
  headline: ["The snapshot schedule {} is failing."]
  scope: claim
  remedy: Remove the cause that the schedule's status names.
  runbook: reference/conditions.md#curvesnapshotschedule
maintenance_failing:
  summary: The maintenance of a file system fails.
  remedy: >-
    Fix the error in the maintenance worker's log, which is often about its access to the store. Cancel a drain that cannot
    finish with `curve fs store reopen`.
  runbook: CurveMaintenanceFailing
resource_not_serving:
  summary: A cluster or file system is not ready.
  headline: ["{} is not ready.", "{} are not ready."]
  remedy: Inspect it with `kubectl describe`.
  runbook: reference/conditions.md
rollout_blocked:
  summary: Some daemons keep their previous settings, because their new pods could not start.
  headline: ["A rollout is blocked, because {}."]
  remedy: Remove the obstacle that the condition names. The rollout then continues automatically.
  runbook: troubleshooting/cluster.md#a-rollout-is-stuck
deletion_blocked:
  summary: A cluster or file system is not deleted, because it may still have data.
  headline: ["The deletion of {} is blocked."]
  remedy: >-
    Delete what the message names, or [give the data up](../how-to/uninstall.md#delete-a-cluster-that-still-has-data) with
    its `kubectl annotate` command.
  runbook: troubleshooting/cluster.md#the-cluster-is-not-deleted
resource_not_ready:
  summary: A Curve resource needs attention.
  remedy: Inspect it with `kubectl describe`.
  runbook: reference/conditions.md
limit_range:
  summary: A LimitRange limits Curve's pods.
  headline: ["The LimitRange {} limits Curve's pods.", "The LimitRanges {} limit Curve's pods."]
  remedy: >-
    Remove its limits on CPU and memory, or exempt Curve's namespace from it. They slow down or stop the I/O of all PVCs.
    Pods keep their limits until they are recreated.
  runbook: troubleshooting/cluster.md#a-limitrange-limits-the-data-path
pod_not_ready:
  summary: A pod of Curve is not ready.
  headline: ["Curve's pod {} is not ready.", "Curve's pods {} are not ready."]
  remedy: Check its events and logs.
  runbook: troubleshooting/cluster.md#the-cluster-does-not-become-ready
no_pool: &incomplete
  summary: The cluster has no pool.
  remedy: Add enough disks for the operator to create it. Without Kubernetes, run `curve pool create default`.
  runbook: CurveOperationIncomplete
pool_incomplete:
  <<: *incomplete
  summary: Creating or deleting a pool was interrupted.
  remedy: Repeat the same `curve pool create` or `curve pool delete` command.
restore_findings:
  <<: *incomplete
  summary: A restore of the metadata needs a review.
  remedy: >-
    Resolve the [differences from the backup](../how-to/recover-metadata.md#differences-from-the-backup) first, because
    `curve metadata accept` gives up missing data.
other_reason:
  summary: The MDS reports a problem that this version does not know.
  remedy: Use the same version of Curve as the cluster.
  runbook: reference/health-reasons.md
kubelet_unreachable:
  summary: A kubelet cannot be reached, so the state of its node's daemons is unknown.
  headline:
    - The kubelet of node {} cannot be reached, so the state of its daemons is unknown.
    - The kubelets of nodes {} cannot be reached, so the state of their daemons is unknown.
  explains: [mds_unknown, mds_unreachable, etcd_unavailable, dns_unavailable]
  remedy: Check the node, its kubelet, and the network from the API server to it.
  runbook: how-to/diagnose.md#when-facts-are-missing
mds_unknown:
  summary: The diagnosis could not ask the MDS, so the cluster's health is unknown.
  remedy: Remove the cause that the evidence names, and repeat the diagnosis.
  runbook: how-to/diagnose.md#when-facts-are-missing
metrics_unreachable:
  summary: The metrics of some daemons could not be read.
  headline: ["The daemon {} does not answer.", "The daemons {} do not answer."]
  remedy: Check that the daemons are running, and that their metrics ports are reachable.
  runbook: CurveMetricsAbsent
incomplete:
  summary: Some facts could not be collected, so findings may be missing.
  remedy: Remove the cause, and repeat the diagnosis.
  runbook: how-to/diagnose.md#when-facts-are-missing
resource_waiting:
  severity: info
  summary: A cluster or file system has been waiting for a long time.
  headline: ["{} has been waiting for a long time.", "{} have been waiting for a long time."]
  thresholds: {minutes: 15}
  remedy: >-
    Moving data can take hours. Otherwise provide what the message names, or revert the last change of the spec.
    `kubectl describe` lists everything that the resource waits for.
  runbook: troubleshooting/cluster.md#a-rollout-is-stuck
upgrade_unfinished:
  severity: info
  summary: The feature level cannot rise, because some daemons still have the previous version.
  remedy: Finish the upgrade. Remove a disk that will not return, without Kubernetes by `curve chunkserver drain`.
  runbook: reference/versions.md#the-feature-level
no_backup_target:
  severity: info
  summary: The cluster has no backup target, so neither its data nor its metadata is backed up.
  remedy: Set spec.backup of the CurveCluster, or `store` in the configuration of the snapshotclone service.
  runbook: how-to/back-up.md
credentials_on_workload_node:
  severity: info
  summary: Pods with access to all storage run on nodes that also run workloads. Root on such a node can take their keys.
  remedy: If you do not trust these nodes, give Curve's pods a nodeSelector for nodes that run no workloads.
  runbook: concepts/security.md#secrets-of-the-pods-on-the-node
filesystem_shared_by_namespaces:
  severity: info
  summary: Several namespaces share a file system. Root on a node that uses one of its PVCs can access all of them.
  remedy: Give tenants that must be isolated from each other separate file systems.
  runbook: concepts/security.md#file-systems
copyset_creating: &transient
  severity: info
  summary: Copysets are being created.
  remedy: No action is required.
  runbook: CurveOperationIncomplete
collecting_reports:
  <<: *transient
  summary: A new MDS leader is collecting reports.
scheduler_disabled:
  severity: info
  summary: A scheduler is disabled.
  remedy: Enable it when the maintenance is over.
  runbook: CurveRecoveryDisabled
