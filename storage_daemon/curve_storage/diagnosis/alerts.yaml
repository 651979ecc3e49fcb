# The Prometheus alerts. `make docs` generates the chart's rule file and the page of runbooks from this file.
#
# - `${CODE.NAME}` stands for a threshold of a finding in catalog.yaml.
# - A runbook has the remedies of the findings that name the alert, and of the health reasons that the alert selects.
#   Give an alert a `remedy` of its own only for what they do not cover.
# - Rules on the series of a leader aggregate them, so that an alert keeps its labels when the leader changes.
# - Write a time in seconds as a multiple of 60, 3600 or 86400, so that the tests can scale it.

CurveDataUnavailable:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason="copyset_unavailable"})
  for: 1m
  severity: critical
  summary: I/O is blocked, because copysets have no quorum.
  meaning: Some copysets have no leader with a majority of their replicas.
  impact: I/O to their data waits. Nothing is lost as long as the disks return.
  diagnosis: >-
    `curve status` names the chunkservers or metaservers that are down. Check their pods, nodes and network. See
    [I/O waits](volumes.md#io-waits).

CurveNoMdsLeader:
  expr: |-
    count by (curve_cluster) (up{curve_cluster!="", component=~"mds|chunkserver"})
    unless on (curve_cluster) curve_mds_leader == 1
  for: 2m
  severity: critical
  summary: The MDS has no leader.
  meaning: No MDS instance that Prometheus reaches is the leader.
  impact: >-
    Volumes cannot be created, attached or given new segments, and nothing is rebuilt. Other block I/O continues. Alerts
    about disks and pools cannot fire, because the leader exports their metrics.
  diagnosis: >-
    Check the pods and logs of the MDS. If `CurveEtcdQuorumLost` also fires, start there. See
    [The MDS does not respond](metadata.md#the-mds-does-not-respond).

CurveEtcdQuorumLost:
  expr: max by (curve_cluster) (curve_mds_etcd_up) == 0
  for: 2m
  severity: critical
  summary: No MDS can use etcd.
  meaning: No MDS instance can use etcd, because etcd has no majority or cannot be reached.
  impact: The MDS has no leader. See [CurveNoMdsLeader](#curvenomdsleader).
  diagnosis: Check the pods, disks and logs of etcd, and the network between it and the MDS.
  remedy: Start the missing members. If most of their nodes are permanently lost, [rescue the cluster](../how-to/recover-from-node-failure.md#rescue-the-cluster-after-losing-most-nodes-or-disks) with `kubectl curve rescue`.

CurveMetadataOutdated:
  expr: |-
    max by (curve_cluster, reason) (
      curve_cluster_health_reason{reason=~"metadata_outdated|metadata_lost|metadata_restoring"}
    )
  for: 2m
  severity: critical
  summary: The MDS refuses to serve ({{ $labels.reason }}).
  meaning: The metadata in etcd is missing, is older than the data on the disks, or is being restored.
  impact: The MDS refuses to serve, to protect the data.
  diagnosis: >-
    `curve metadata status` shows the state of a restore. Find out whether etcd was emptied or reverted.

CurvePoolFull:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"disk_full|snapshots_block_writes"})
  for: 1m
  severity: critical
  summary: Writes wait, because a disk is full.
  meaning: >-
    At least one disk has no space for new data. Or it is ${snapshots_block_writes.percent}% full, and the rest is
    [denied to some volumes](../concepts/space.md#when-snapshots-take-promised-space) because of their snapshots.
  impact: >-
    Writes that need new space on it wait. If it is a metaserver's disk, creating and writing shared files fails. No data
    is lost.
  diagnosis: >-
    `curve chunkserver list` and `curve pool list` show the use of each disk and pool. `curve status` names any such volumes.

CurveUnrepairableBlocks:
  expr: increase(curve_chunkserver_blocks_unrepairable_total[1h]) > 0
  for: 0s
  severity: critical
  summary: Corrupt blocks of {{ $labels.pod }} have no good copy.
  meaning: Within the last hour, blocks failed their checksums and no reachable replica had a good copy.
  impact: Reads of these blocks fail. The end of the alert does not mean that they were repaired.
  diagnosis: >-
    The chunkserver's log names the blocks. Check whether the other replicas are up. See
    [A log reports corruption](volumes.md#a-log-reports-corruption).

CurveVolumeStalled:
  expr: |-
    max by (curve_cluster, namespace, persistentvolumeclaim, path, node) (
      curve_volume_condition{condition="stalled"}
    ) == 1
    unless on (curve_cluster, path) curve_volume_local_fault
  for: 2m
  severity: critical
  summary: >-
    I/O is stalled on {{ if $labels.persistentvolumeclaim }}PVC
    {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }}{{ else }}volume {{ $labels.path }}{{ end }}.
  meaning: The requests of a block volume are not being answered.
  impact: The application hangs until I/O resumes.
  diagnosis: >-
    Look for `CurveDataUnavailable` and `CurvePoolFull`. If the cluster is healthy, check the node's network and the log
    of its volume host. See [I/O waits](volumes.md#io-waits).

# The volumes of a lost local disk fail until their pods are deleted, which is expected for a while.
CurveVolumeIOErrors:
  expr: |-
    sum by (curve_cluster, namespace, persistentvolumeclaim, path, node) (
      increase(curve_volume_errors_total[10m])
      unless on (curve_cluster, path) max_over_time(curve_volume_local_fault[1h])
    ) > 0
    or max by (curve_cluster, namespace, persistentvolumeclaim, path, node) (
      curve_volume_condition{condition=~"failed|broken"}
      unless on (curve_cluster, path) max_over_time(curve_volume_local_fault[1h])
    ) == 1
  for: 1m
  severity: critical
  summary: >-
    I/O has failed on {{ if $labels.persistentvolumeclaim }}PVC
    {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }}{{ else }}volume {{ $labels.path }}{{ end }}.
  meaning: A block volume has recently returned I/O errors, or its file system has become read-only or has shut down.
  impact: The application sees the errors, and its file system may have become read-only.
  diagnosis: >-
    `curve volume attachments` on the node shows whether the volume was fenced, has failed or is broken. See
    [A volume returns I/O errors or is read-only](volumes.md#a-volume-returns-io-errors-or-is-read-only).

CurveMountStalled:
  expr: max by (curve_cluster, filesystem, node) (curve_fs_mount_condition{condition=~"stalled|failed"}) == 1
  for: 2m
  severity: critical
  summary: File system {{ $labels.filesystem }} does not respond on node {{ $labels.node }}.
  meaning: A node's mount of a shared file system is stalled or has failed.
  impact: File operations hang or fail in the pods on that node that use the file system.
  diagnosis: >-
    Look for `CurveObjectStoreUnavailable` and `CurveDataUnavailable`, and read the log of the node's volume host.
  remedy: See [File operations hang or fail](file-systems.md#file-operations-hang-or-fail).

# Errors are normal for a busy store, so they count only if a mount transfers nothing at all.
CurveObjectStoreUnavailable:
  expr: |-
    max by (curve_cluster, filesystem, store) (
      (rate(curve_fs_store_errors_total[5m]) > 0 unless ignoring (operation) rate(curve_fs_store_bytes_total[5m]) > 0)
      or curve_fs_store_up == 0
    )
  for: 2m
  severity: critical
  summary: Store {{ $labels.store }} of file system {{ $labels.filesystem }} is unavailable.
  meaning: Requests to a store of a shared file system keep failing.
  impact: Reads of uncached data and writes wait or fail.
  diagnosis: >-
    `curve fs store list` shows the stores. The log of the volume host gives the store's error. See
    [S3 errors](file-systems.md#s3-errors).

CurveLocalVolumesUnavailable:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason="local_volumes_unavailable"})
  for: 5m
  severity: warning
  summary: A local disk is down or full.
  meaning: The disk of a local pool is offline, has failed, has lost a replica or is full.
  impact: The I/O of its volumes waits. Other volumes are not affected, and nothing is rebuilt.
  diagnosis: >-
    `curve status` names the pool, the cause and the PVCs. The metric `curve_volume_local_fault` lists them all.

CurveDataRescued:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason="data_rescued"})
  for: 0s
  severity: warning
  summary: Rescued data may lack its last writes.
  meaning: Disks were declared lost, and some copysets continue from a minority of their replicas.
  impact: Volumes and file systems may lack acknowledged writes, by a different amount in each of their parts.
  diagnosis: >-
    `curve doctor` names the PVCs. See
    [Rescue from a minority](../concepts/consistency-and-durability.md#rescue-from-a-minority).

CurveDataLost:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"data_lost|files_lost"})
  for: 0s
  severity: critical
  summary: Data has been lost with its disks.
  meaning: Disks were declared lost, and some data had no replica on any other disk.
  impact: Reads and writes of that data fail. So do new snapshots and backups of the affected PVCs.
  diagnosis: >-
    `curve rescue` lists the PVCs and the amounts. See
    [Data without a replica](../how-to/nodes-and-disks.md#data-without-a-replica).

CurveVolumesDamaged:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason="volumes_damaged"})
  for: 0s
  severity: critical
  summary: A volume with one replica has corrupt blocks.
  meaning: Blocks have failed their checksums, and there is no other replica to repair them from.
  impact: Reads of these blocks fail until they are overwritten. Backups that include them end as damaged.
  diagnosis: >-
    `curve status` names the disk and the PVCs. Check the node's kernel log and the disk's SMART data.

# During a long rolling upgrade some disk is always down, so only disks that stay down count.
CurveRedundancyReduced:
  expr: |-
    max by (curve_cluster) (
      curve_cluster_health_reason{reason=~"copyset_degraded|replica_lost|replica_behind|replica_halted|zone_shared"}
    )
    or count by (curve_cluster) (
      max_over_time(curve_disk_up[5m]) == 0 and curve_disk_copysets > 0 unless curve_disk_scatter_width == 0
    )
  for: 15m
  severity: warning
  summary: Some data has less redundancy than it should.
  meaning: Some data has too few current replicas, or two in one zone.
  impact: Another failure can block I/O or lose data.
  diagnosis: >-
    `curve scheduler status` shows whether a rebuild is running.
  remedy: Do not stop other storage nodes.

# A disk that was drained and then stopped causes no health reason.
CurveDiskOffline:
  expr: |-
    max by (curve_cluster, kind, disk, node) (curve_disk_up) == 0
    and on (curve_cluster) curve_cluster_health_reason{reason=~"chunkserver_unstable|chunkserver_offline|disk_error|disk_erased"}
  for: 5m
  severity: warning
  summary: The {{ $labels.kind }} {{ $labels.disk }} on node {{ $labels.node }} is down.
  meaning: A chunkserver or metaserver has stopped sending heartbeats, or its disk has failed.
  impact: Its data has one replica fewer. By default, a rebuild starts ten minutes after the last heartbeat.
  diagnosis: Check its pod, its log and its node.

CurveDiskFailing:
  expr: |-
    max by (curve_cluster) (curve_cluster_health_reason{reason="disk_error"})
    or sum by (curve_cluster, node, pod) (increase(curve_chunkserver_blocks_repaired_total[1h])) > 0
  for: 1m
  severity: warning
  summary: A disk{{ with $labels.pod }} of {{ . }}{{ end }} returns errors or corrupt data.
  meaning: A disk has reported I/O errors, or has returned corrupt blocks within the last hour.
  impact: >-
    The other replicas serve the data. The replicas of a failed disk are rebuilt if another disk in a suitable zone has
    room.
  diagnosis: >-
    `curve status` names a failed disk. Check the node's kernel log and the disk's SMART data.

CurveDiskSlow:
  expr: |-
    rate(curve_raft_log_sync_seconds_sum[5m]) / (rate(curve_raft_log_sync_seconds_count[5m]) > 0)
    > ${disk_slow.milliseconds} / 1000
    > on (curve_cluster, component) group_left () ${disk_slow.factor} * quantile by (curve_cluster, component) (
      0.5, rate(curve_raft_log_sync_seconds_sum[5m]) / (rate(curve_raft_log_sync_seconds_count[5m]) > 0)
    )
  for: 10m
  severity: warning
  summary: The disk of {{ $labels.pod }} on node {{ $labels.node }} needs {{ $value | humanizeDuration }} for a sync.
  meaning: >-
    A disk needs more than ${disk_slow.milliseconds} ms for an average sync, and ${disk_slow.factor} times as long as
    the median disk of its cluster.
  impact: Requests that depend on this disk are slow.
  diagnosis: >-
    Compare the disks in the Grafana dashboard "Disks". Look for other users of the device and for limits of your cloud
    provider. If you mix fast and slow media on purpose,
    [change the alert](../how-to/monitor.md#change-or-disable-an-alert).

CurveRebuildStuck:
  expr: max by (curve_cluster, reason) (curve_cluster_health_reason{reason=~"recovery_stuck|drain_stuck"})
  for: 15m
  severity: warning
  summary: No disk can take the replicas that must move ({{ $labels.reason }}).
  meaning: A rebuild or a drain cannot proceed, because no disk in a suitable zone can take the replicas.
  impact: Redundancy is not restored, or the drain does not end.
  diagnosis: >-
    `curve chunkserver list` shows the zones and their free space.

CurveRecoveryDisabled:
  expr: |-
    max by (curve_cluster) (curve_cluster_health_reason{reason="scheduler_off"})
    or max by (curve_cluster) (curve_scheduler_enabled{scheduler="recover"}) == 0
  for: 30m
  severity: warning
  summary: A scheduler that repairs copysets is disabled.
  meaning: A scheduler that repairs copysets is disabled.
  impact: Lost replicas are not rebuilt, or a drain does not proceed.
  diagnosis: >-
    `curve scheduler status` shows which one. It may have been disabled for maintenance.

CurvePoolFillingUp:
  expr: |-
    max by (curve_cluster, pool) (
      curve_pool_used_bytes / curve_pool_capacity_bytes > ${pool_nearly_full.forecast_percent} / 100
      and predict_linear(curve_pool_used_bytes[6h], ${pool_nearly_full.forecast_days} * 86400)
      > curve_pool_capacity_bytes
    )
    or max by (curve_cluster) (curve_cluster_health_reason{reason="pool_nearly_full"})
    or max by (curve_cluster, node) (
      curve_disk_used_bytes{kind="metaserver"} / curve_disk_capacity_bytes > ${pool_nearly_full.percent} / 100
    )
  for: 30m
  severity: warning
  summary: >-
    {{ if $labels.pool }}Pool {{ $labels.pool }}{{ else if $labels.node }}The metaserver on node
    {{ $labels.node }}{{ else }}A pool{{ end }} will soon be full.
  meaning: >-
    A pool is ${pool_nearly_full.percent}% full, or it is ${pool_nearly_full.forecast_percent}% full and the trend of
    the last six hours fills it within ${pool_nearly_full.forecast_days} days. The alert also fires when one metaserver
    has used ${pool_nearly_full.percent}% of the space that it may use.
  impact: >-
    Writes will wait when it is full, and there may be no room for a rebuild. A full metaserver makes creating and
    writing shared files fail.
  diagnosis: >-
    `curve pool list` shows the use. Snapshots and the trash also hold space. Metaservers share their node's disk by
    default, so also check what else fills it.

CurveClaimFull:
  expr: |-
    max by (curve_cluster, namespace, persistentvolumeclaim, path, directory) (
      curve_volume_used_bytes / (curve_volume_used_bytes + curve_volume_available_bytes)
      >= ${quota_exceeded.percent} / 100
      or curve_volume_used_inodes / (curve_volume_used_inodes + curve_volume_available_inodes)
      >= ${quota_exceeded.percent} / 100
      or curve_fs_claim_used_bytes / (curve_fs_claim_quota_bytes > 0) >= ${quota_exceeded.percent} / 100
    )
  for: 5m
  severity: warning
  summary: >-
    {{ if $labels.persistentvolumeclaim }}PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }}{{ else }}Volume
    {{ $labels.path }}{{ $labels.directory }}{{ end }} is full.
  meaning: >-
    The files of a PVC take ${quota_exceeded.percent}% of its space or, on a block volume, of its inodes.
  impact: The application's writes fail with "No space left on device". Other PVCs are not affected.
  diagnosis: >-
    `kubectl curve explain` shows the figures, and so does `df` in the pod. See
    [how a shared PVC's usage is counted](../how-to/set-quotas.md#how-usage-is-counted).

CurveFileStoreFillingUp:
  expr: |-
    max by (curve_cluster, filesystem) (
      curve_fs_store_used_ratio > ${file_store_full.percent} / 100
      or (
        curve_fs_store_used_ratio > ${file_store_full.forecast_percent} / 100
        and predict_linear(curve_fs_store_used_ratio[6h], ${file_store_full.forecast_days} * 86400) > 1
      )
    )
  for: 30m
  severity: warning
  summary: File system {{ $labels.filesystem }} is {{ $value | humanizePercentage }} full.
  meaning: >-
    The stores of a shared file system are ${file_store_full.percent}% full, or they are
    ${file_store_full.forecast_percent}% full and the trend of the last six hours fills them within
    ${file_store_full.forecast_days} days.
  impact: All PVCs of the file system will be unable to write when the stores are full.
  diagnosis: >-
    `curve fs usage` shows what occupies the space.

CurveUnsentWritesOld:
  expr: |-
    max by (curve_cluster, filesystem, node) (curve_fs_unsent_age_seconds) > ${unsent_writes_old.minutes} * 60
  for: 5m
  severity: warning
  summary: Writes to file system {{ $labels.filesystem }} exist only on node {{ $labels.node }}.
  meaning: >-
    A mount has held written data for more than ${unsent_writes_old.minutes} minutes without being able to send it.
  impact: That data is lost if the node restarts.
  diagnosis: >-
    Look for `CurveObjectStoreUnavailable`, a full store or an exceeded quota, and read the log of the volume host.

CurveMemoryRequestLow:
  expr: max by (curve_cluster, node) (curve_volumehost_memory_bytes / curve_volumehost_memory_request_bytes) > 1
  for: 30m
  severity: warning
  summary: The volume host on node {{ $labels.node }} uses more memory than it requests.
  meaning: The data processes of a node's volumes and mounts use more memory than the volume host's pod requests.
  impact: The scheduler counts that memory as free. If the node runs short, the kubelet evicts other pods.
  diagnosis: >-
    `kubectl curve doctor` shows the use and the request of each such node.

# A failed search for orphaned objects, which may have found damage, is repeated only once an hour.
CurveMaintenanceFailing:
  expr: |-
    sum by (curve_cluster, filesystem, task) (rate(curve_fs_maintenance_failures_total[15m])) > 0
    or sum by (curve_cluster, filesystem, task) (increase(curve_fs_maintenance_failures_total{task="orphans"}[6h])) > 1.5
  for: 1h
  severity: warning
  summary: The task {{ $labels.task }} keeps failing for file system {{ $labels.filesystem }}.
  meaning: A task of the maintenance worker keeps failing for a file system.
  impact: >-
    Space is not reclaimed, and writes may be slowed down. The task `orphans` also fails if it finds that data is missing.
  diagnosis: >-
    The worker's log gives the error. See [Objects cannot be deleted](file-systems.md#objects-cannot-be-deleted) and
    [Reclaim space](../how-to/file-systems.md#reclaim-space).

# Nobody expects another backup of a source that was deleted, or that was backed up only once.
CurveBackupStale:
  expr: |-
    time() - max by (curve_cluster, namespace, persistentvolumeclaim, path) (
      curve_backup_last_success_timestamp_seconds and (
        (curve_backups > 1 and on (curve_cluster, path) curve_volume_size_bytes)
        or (curve_backups{persistentvolume!=""} > 1 and on (persistentvolume) curve_fs_claim_used_bytes)
      ) unless on (curve_cluster, persistentvolume) curve_operator_claim_opted_out
    ) > ${backup_stale.hours} * 3600
    or time() - max by (curve_cluster) (curve_metadata_backup_last_success_timestamp_seconds)
    > ${backup_stale.hours} * 3600
  for: 15m
  severity: warning
  summary: >-
    The last backup of {{ or $labels.persistentvolumeclaim $labels.path "the metadata" }} is
    {{ $value | humanizeDuration }} old.
  meaning: >-
    The last successful backup is more than ${backup_stale.hours} hours old. This applies to scheduled backups of the
    metadata, and to each existing volume or shared PVC that has at least two backups and has not opted out.
  impact: >-
    A restore of data would lose everything that has changed since then. A restore of the metadata would revert newer
    settings.
  diagnosis: For metadata, check the cluster's condition `BackedUp`. For data, run `curve backup tasks`.
  remedy: >-
    See [Backups fail](cluster.md#backups-fail) for metadata, and
    [When something fails](../how-to/manage-backups.md#when-something-fails) for data. If you back up less than daily,
    [change the alert](../how-to/monitor.md#change-or-disable-an-alert).

# The backups are known only while the snapshotclone service has a leader that can read the backup target.
CurveClaimsUnprotected:
  expr: |-
    count by (curve_cluster, namespace) (
      time() - curve_operator_claim_needs_backup_timestamp_seconds > ${claims_unprotected.hours} * 3600
      unless on (curve_cluster, persistentvolume) curve_backup_last_success_timestamp_seconds
    )
    and on (curve_cluster) (curve_snapshotclone_leader == 1 unless curve_snapshotclone_store_up == 0)
  for: 1h
  severity: warning
  summary: In namespace {{ $labels.namespace }}, {{ $value }} PVC(s) have no backup.
  meaning: >-
    A PVC is more than ${claims_unprotected.hours} hours old, has no backup, and has not
    [opted out](../how-to/back-up.md#opt-out). This also fires if the cluster has no backup target.
  impact: Its data would be lost with the cluster, unless it is replicated to a standby site.
  diagnosis: >-
    `kubectl curve protection --all-namespaces` lists the PVCs, each with the reason.

CurveBackupStoreUnavailable:
  expr: max by (curve_cluster) (curve_snapshotclone_store_up and curve_snapshotclone_leader == 1) == 0
  for: 10m
  severity: warning
  summary: The backup target is unavailable.
  meaning: The snapshotclone service cannot reach its backup target, or does not get back what it has written.
  impact: Backups and restores wait, and fail at their deadline.
  diagnosis: The service's log gives the store's error.

CurveBackupDamaged:
  expr: sum by (curve_cluster) (increase(curve_snapshotclone_damaged_objects_total[36h])) > 0
  for: 0s
  severity: critical
  summary: Objects of backups are missing or damaged.
  meaning: >-
    A backup, a restore or the daily verification has found damage in the backup target. Each daily pass finds it again
    for as long as a backup uses the object. A backup that has vanished although Curve did not delete it counts too.
  impact: The backups that use those objects may be restorable only in part.
  diagnosis: >-
    `curve doctor` names the backups, and the service's log the objects. `curve backup verify` tells whether a backup
    uses one.
  remedy: >-
    Find out what has changed the store. Then [make new backups](../how-to/manage-backups.md#find-and-repair-damage),
    which upload the affected data again, and recover the objects or delete the backups that use them.

CurveBackupLimitReached:
  expr: max by (curve_cluster, namespace) (curve_snapshotclone_namespace_over_limit) == 1
  for: 1h
  severity: warning
  summary: A namespace uses too much of the backup target.
  meaning: The backups of a namespace take more than `namespace_limit` times the size of its PVCs, by default ten times.
  impact: >-
    Each of its PVCs gets only one backup a day. If the namespace stays over the limit, each of those backups is deleted
    after 30 days, unless it is the newest one of an existing PVC.
  diagnosis: "`curve backup list --label csi.namespace=NAMESPACE` shows its backups."
  remedy: Delete backups that are not needed, or [raise the limit](../how-to/manage-backups.md#limit-each-namespace).

CurveBackupCollectorFailing:
  expr: sum by (curve_cluster) (increase(curve_snapshotclone_collector_errors_total[60h])) > 1.5
  for: 1h
  severity: warning
  summary: The data of deleted backups stays in the store.
  meaning: The collector cannot read all backups of a volume, or may not delete objects.
  impact: The backup target grows. Backups and restores are unaffected.
  diagnosis: The service's log gives the cause, and `curve backup list` shows the backups that cannot be read.
  remedy: >-
    Add the missing key to the keyring, or allow the credentials to delete. Delete unreadable backups only if they do
    not belong to another cluster that uses the same bucket and path.

CurveSnapshotScheduleFailing:
  expr: max(curve_operator_failing_snapshot_schedules) > 0
  for: 15m
  severity: warning
  summary: Scheduled snapshots or backups are failing.
  meaning: A `CurveSnapshotSchedule` is in the phase `Failing`.
  impact: Some PVCs lack their latest snapshot or backup.
  diagnosis: >-
    `kubectl get curvesnapshotschedules -A` shows which schedule, and its status gives the cause. If none is failing,
    the operator's log says in which namespace it cannot create the default schedule.
  remedy: Fix the cause, and [verify the next run](../how-to/back-up.md#check-a-schedule).

CurveReplicationLagging:
  expr: |-
    max by (curve_cluster, replication) (curve_replication_point_age_seconds)
    > ${replication_lagging.intervals} * max by (curve_cluster, replication) (curve_replication_interval_seconds)
  for: 2m
  severity: warning
  summary: The replication {{ $labels.replication }} has had no new point for {{ $value | humanizeDuration }}.
  meaning: >-
    The newest point at the standby site is more than ${replication_lagging.intervals} intervals old. Both sites report
    this, also during a long first copy, and after a failover until the failed site has become the standby.
  impact: A failover would lose everything that was written since that point. Applications are unaffected.
  diagnosis: Run `kubectl curve replication status` at both sites, and check the bucket and the standby's free space.

CurveReplicationNotReady:
  expr: max by (curve_cluster, replication) (curve_csi_replication_ready) == 0
  for: 15m
  severity: warning
  summary: Some PVCs of the replication {{ $labels.replication }} may be unable to fail over.
  meaning: The condition `Ready` of a CurveReplication is false.
  impact: A PVC may be unprotected or block a promotion, even if the last point is recent.
  diagnosis: Run `kubectl curve replication status`, which gives the cause and the state of each PVC.
  remedy: Remove that cause, as [the guide](../how-to/standby-site.md#when-something-fails) describes.

CurveReplicationSuperseded:
  expr: max by (curve_cluster, replication) (curve_replication_info{phase="Superseded"})
  for: 1m
  severity: critical
  summary: Both sites of the replication {{ $labels.replication }} are primary.
  meaning: The other site was promoted by force, and this site has not been demoted.
  impact: Applications at this site may still run on outdated data, and their writes will be set aside.
  diagnosis: >-
    `kubectl curve replication status` shows the role of each site. Find out which of them your clients use.

CurveCertificateExpiring:
  expr: |-
    min by (curve_cluster, role) (curve_certificate_expiry_timestamp_seconds) - time()
    < ${certificate_expiring.days} * 86400
    or min by (curve_cluster, node) (curve_node_certificate_expiry_timestamp_seconds > 0) - time()
    < ${certificate_expiring.days} * 86400
  for: 15m
  severity: warning
  summary: The certificate of {{ or $labels.role $labels.node }} expires in {{ $value | humanizeDuration }}.
  meaning: A certificate expires within ${certificate_expiring.days} days. The operator normally renews it much earlier.
  impact: After it expires, new connections that depend on it fail.
  diagnosis: Check that the operator runs, and read its log and that of the node plugin.

CurveKeyMissing:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"key_missing|keyring_unreadable|keyring_outdated"})
  for: 5m
  severity: critical
  summary: A key for encrypted volumes or file systems is missing.
  meaning: The MDS cannot read its keyring, or the keyring lacks its last active key or one that volumes or file systems need.
  impact: >-
    They cannot be mounted, copied or backed up. Mounted ones continue until their data process restarts, and
    then wait for the key. Nothing encrypted can be created. No data is lost as long as you have a copy of the key.
  diagnosis: >-
    `curve status` names the key and what needs it.

CurveClockSkew:
  expr: max by (curve_cluster) (curve_cluster_health_reason{reason="clock_wrong"})
  for: 10m
  severity: warning
  summary: The clock of a machine is wrong.
  meaning: A machine's clock differs from most others.
  impact: I/O is not affected, but that machine may reject valid certificates.
  diagnosis: >-
    `curve status` names the machine.

CurveUpgradeStuck:
  expr: |-
    max by (curve_cluster) (curve_cluster_phase{phase="Updating"}) == 1
    or count by (curve_cluster) (
      count by (curve_cluster, version) (curve_build_info{component=~"mds|chunkserver|metaserver"})
    ) > 1
    or max by (curve_cluster) (curve_cluster_health_reason{reason="replica_halted"})
  for: 3h
  severity: warning
  summary: An upgrade has not finished.
  meaning: An upgrade is still in progress, or replicas have halted at data from a newer version.
  impact: New features stay off. Halted replicas reduce redundancy.
  diagnosis: >-
    The metric `curve_build_info` shows the version of each daemon, and the cluster's status says what the rollout waits
    for.
  remedy: See [A rollout is stuck](cluster.md#a-rollout-is-stuck).

CurveOperationIncomplete:
  expr: |-
    max by (curve_cluster, reason) (
      curve_cluster_health_reason{reason=~"no_pool|pool_incomplete|copyset_creating|collecting_reports|restore_findings"}
    )
  for: 30m
  severity: warning
  summary: An operation has not been completed ({{ $labels.reason }}).
  meaning: The setup of the cluster, a change of a pool or the review of a restore has not been finished.
  impact: New volumes may be unavailable, or restored ones may differ from their backup.
  diagnosis: The alert's label `reason` is a [health reason](../reference/health-reasons.md).

CurveBackgroundLoopStuck:
  expr: |-
    curve_background_loops_hung > 0
    or ignoring (cause) increase(curve_background_loop_failures_total{cause="unexpected"}[1h]) > 2
  for: 10m
  severity: warning
  summary: The background loop "{{ $labels.loop }}" of {{ $labels.pod }} hangs or keeps failing.
  meaning: >-
    A periodic task of a daemon has made no progress for 10 minutes, or has failed with an unexpected error at least
    three times within an hour.
  impact: >-
    The task is not done. Depending on the loop, scheduled backups are not made, space is not freed or data is not
    verified.
  diagnosis: >-
    The pod's `/healthz` names each loop that hangs, and what it works on. After an unexpected error, the log has the
    event `a background loop failed unexpectedly` with a traceback. See
    [Background loops](../how-to/monitor.md#background-loops).
  remedy: >-
    If other alerts report a disk or an outage, resolve those first, and the loop continues by itself. Otherwise save the
    log, delete the pod so that it restarts, and report the bug.

CurveMetricsAbsent:
  expr: up{curve_cluster!=""} == 0 or absent(curve_mds_leader)
  for: 10m
  severity: warning
  summary: Prometheus gets no metrics from {{ or $labels.pod "any MDS" }}.
  meaning: Prometheus cannot scrape a storage daemon or a CSI driver, or knows of no MDS at all.
  impact: Other alerts cannot fire.
  diagnosis: >-
    Check the pod, the list of targets in Prometheus, and the
    [PodMonitor labels and network policies](../how-to/monitor.md#before-you-begin).
