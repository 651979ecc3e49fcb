# Generated from curve_storage/diagnosis/alerts.yaml: run `make docs`.
groups:
- name: curve
  rules:
  - alert: CurveDataUnavailable
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="copyset_unavailable"})
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: I/O is blocked, because copysets have no quorum.
      runbook_url: docs/troubleshooting/runbooks.md#curvedataunavailable
  - alert: CurveNoMdsLeader
    expr: count by (curve_cluster) (up{curve_cluster!="", component=~"mds|chunkserver"}) unless on (curve_cluster)
      curve_mds_leader == 1
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: The MDS has no leader.
      runbook_url: docs/troubleshooting/runbooks.md#curvenomdsleader
  - alert: CurveEtcdQuorumLost
    expr: max by (curve_cluster) (curve_mds_etcd_up) == 0
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: No MDS can use etcd.
      runbook_url: docs/troubleshooting/runbooks.md#curveetcdquorumlost
  - alert: CurveMetadataOutdated
    expr: max by (curve_cluster, reason) (curve_cluster_health_reason{reason=~"metadata_outdated|metadata_lost|metadata_restoring"})
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: The MDS refuses to serve ({{ $labels.reason }}).
      runbook_url: docs/troubleshooting/runbooks.md#curvemetadataoutdated
  - alert: CurvePoolFull
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"disk_full|snapshots_block_writes"})
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: Writes wait, because a disk is full.
      runbook_url: docs/troubleshooting/runbooks.md#curvepoolfull
  - alert: CurveUnrepairableBlocks
    expr: increase(curve_chunkserver_blocks_unrepairable_total[1h]) > 0
    for: 0s
    labels:
      severity: critical
    annotations:
      summary: Corrupt blocks of {{ $labels.pod }} have no good copy.
      runbook_url: docs/troubleshooting/runbooks.md#curveunrepairableblocks
  - alert: CurveVolumeStalled
    expr: max by (curve_cluster, namespace, persistentvolumeclaim, path, node) (curve_volume_condition{condition="stalled"})
      == 1 unless on (curve_cluster, path) curve_volume_local_fault
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: I/O is stalled on {{ if $labels.persistentvolumeclaim }}PVC {{ $labels.namespace }}/{{
        $labels.persistentvolumeclaim }}{{ else }}volume {{ $labels.path }}{{ end }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvevolumestalled
  - alert: CurveVolumeIOErrors
    expr: sum by (curve_cluster, namespace, persistentvolumeclaim, path, node) (increase(curve_volume_errors_total[10m])
      unless on (curve_cluster, path) max_over_time(curve_volume_local_fault[1h])) > 0 or max by (curve_cluster,
      namespace, persistentvolumeclaim, path, node) (curve_volume_condition{condition=~"failed|broken"}
      unless on (curve_cluster, path) max_over_time(curve_volume_local_fault[1h])) == 1
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: I/O has failed on {{ if $labels.persistentvolumeclaim }}PVC {{ $labels.namespace }}/{{
        $labels.persistentvolumeclaim }}{{ else }}volume {{ $labels.path }}{{ end }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvevolumeioerrors
  - alert: CurveMountStalled
    expr: max by (curve_cluster, filesystem, node) (curve_fs_mount_condition{condition=~"stalled|failed"})
      == 1
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: File system {{ $labels.filesystem }} does not respond on node {{ $labels.node }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvemountstalled
  - alert: CurveObjectStoreUnavailable
    expr: max by (curve_cluster, filesystem, store) ((rate(curve_fs_store_errors_total[5m]) > 0 unless
      ignoring (operation) rate(curve_fs_store_bytes_total[5m]) > 0) or curve_fs_store_up == 0)
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: Store {{ $labels.store }} of file system {{ $labels.filesystem }} is unavailable.
      runbook_url: docs/troubleshooting/runbooks.md#curveobjectstoreunavailable
  - alert: CurveLocalVolumesUnavailable
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="local_volumes_unavailable"})
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: A local disk is down or full.
      runbook_url: docs/troubleshooting/runbooks.md#curvelocalvolumesunavailable
  - alert: CurveDataRescued
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="data_rescued"})
    for: 0s
    labels:
      severity: warning
    annotations:
      summary: Rescued data may lack its last writes.
      runbook_url: docs/troubleshooting/runbooks.md#curvedatarescued
  - alert: CurveDataLost
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"data_lost|files_lost"})
    for: 0s
    labels:
      severity: critical
    annotations:
      summary: Data has been lost with its disks.
      runbook_url: docs/troubleshooting/runbooks.md#curvedatalost
  - alert: CurveVolumesDamaged
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="volumes_damaged"})
    for: 0s
    labels:
      severity: critical
    annotations:
      summary: A volume with one replica has corrupt blocks.
      runbook_url: docs/troubleshooting/runbooks.md#curvevolumesdamaged
  - alert: CurveRedundancyReduced
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"copyset_degraded|replica_lost|replica_behind|replica_halted|zone_shared"})
      or count by (curve_cluster) (max_over_time(curve_disk_up[5m]) == 0 and curve_disk_copysets > 0 unless
      curve_disk_scatter_width == 0)
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Some data has less redundancy than it should.
      runbook_url: docs/troubleshooting/runbooks.md#curveredundancyreduced
  - alert: CurveDiskOffline
    expr: max by (curve_cluster, kind, disk, node) (curve_disk_up) == 0 and on (curve_cluster) curve_cluster_health_reason{reason=~"chunkserver_unstable|chunkserver_offline|disk_error|disk_erased"}
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The {{ $labels.kind }} {{ $labels.disk }} on node {{ $labels.node }} is down.
      runbook_url: docs/troubleshooting/runbooks.md#curvediskoffline
  - alert: CurveDiskFailing
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="disk_error"}) or sum by (curve_cluster,
      node, pod) (increase(curve_chunkserver_blocks_repaired_total[1h])) > 0
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: A disk{{ with $labels.pod }} of {{ . }}{{ end }} returns errors or corrupt data.
      runbook_url: docs/troubleshooting/runbooks.md#curvediskfailing
  - alert: CurveDiskSlow
    expr: rate(curve_raft_log_sync_seconds_sum[5m]) / (rate(curve_raft_log_sync_seconds_count[5m]) > 0)
      > 100 / 1000 > on (curve_cluster, component) group_left () 5 * quantile by (curve_cluster, component)
      (0.5, rate(curve_raft_log_sync_seconds_sum[5m]) / (rate(curve_raft_log_sync_seconds_count[5m]) >
      0))
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ $labels.pod }} on node {{ $labels.node }} needs {{ $value | humanizeDuration
        }} for a sync.
      runbook_url: docs/troubleshooting/runbooks.md#curvediskslow
  - alert: CurveRebuildStuck
    expr: max by (curve_cluster, reason) (curve_cluster_health_reason{reason=~"recovery_stuck|drain_stuck"})
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: No disk can take the replicas that must move ({{ $labels.reason }}).
      runbook_url: docs/troubleshooting/runbooks.md#curverebuildstuck
  - alert: CurveRecoveryDisabled
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="scheduler_off"}) or max by (curve_cluster)
      (curve_scheduler_enabled{scheduler="recover"}) == 0
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: A scheduler that repairs copysets is disabled.
      runbook_url: docs/troubleshooting/runbooks.md#curverecoverydisabled
  - alert: CurvePoolFillingUp
    expr: max by (curve_cluster, pool) (curve_pool_used_bytes / curve_pool_capacity_bytes > 60 / 100 and
      predict_linear(curve_pool_used_bytes[6h], 4 * 86400) > curve_pool_capacity_bytes) or max by (curve_cluster)
      (curve_cluster_health_reason{reason="pool_nearly_full"}) or max by (curve_cluster, node) (curve_disk_used_bytes{kind="metaserver"}
      / curve_disk_capacity_bytes > 85 / 100)
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: '{{ if $labels.pool }}Pool {{ $labels.pool }}{{ else if $labels.node }}The metaserver on
        node {{ $labels.node }}{{ else }}A pool{{ end }} will soon be full.'
      runbook_url: docs/troubleshooting/runbooks.md#curvepoolfillingup
  - alert: CurveClaimFull
    expr: max by (curve_cluster, namespace, persistentvolumeclaim, path, directory) (curve_volume_used_bytes
      / (curve_volume_used_bytes + curve_volume_available_bytes) >= 99 / 100 or curve_volume_used_inodes
      / (curve_volume_used_inodes + curve_volume_available_inodes) >= 99 / 100 or curve_fs_claim_used_bytes
      / (curve_fs_claim_quota_bytes > 0) >= 99 / 100)
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ if $labels.persistentvolumeclaim }}PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim
        }}{{ else }}Volume {{ $labels.path }}{{ $labels.directory }}{{ end }} is full.'
      runbook_url: docs/troubleshooting/runbooks.md#curveclaimfull
  - alert: CurveFileStoreFillingUp
    expr: max by (curve_cluster, filesystem) (curve_fs_store_used_ratio > 85 / 100 or (curve_fs_store_used_ratio
      > 60 / 100 and predict_linear(curve_fs_store_used_ratio[6h], 4 * 86400) > 1))
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: File system {{ $labels.filesystem }} is {{ $value | humanizePercentage }} full.
      runbook_url: docs/troubleshooting/runbooks.md#curvefilestorefillingup
  - alert: CurveUnsentWritesOld
    expr: max by (curve_cluster, filesystem, node) (curve_fs_unsent_age_seconds) > 5 * 60
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Writes to file system {{ $labels.filesystem }} exist only on node {{ $labels.node }}.
      runbook_url: docs/troubleshooting/runbooks.md#curveunsentwritesold
  - alert: CurveMemoryRequestLow
    expr: max by (curve_cluster, node) (curve_volumehost_memory_bytes / curve_volumehost_memory_request_bytes)
      > 1
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: The volume host on node {{ $labels.node }} uses more memory than it requests.
      runbook_url: docs/troubleshooting/runbooks.md#curvememoryrequestlow
  - alert: CurveMaintenanceFailing
    expr: sum by (curve_cluster, filesystem, task) (rate(curve_fs_maintenance_failures_total[15m])) >
      0 or sum by (curve_cluster, filesystem, task) (increase(curve_fs_maintenance_failures_total{task="orphans"}[6h]))
      > 1.5
    for: 1h
    labels:
      severity: warning
    annotations:
      summary: The task {{ $labels.task }} keeps failing for file system {{ $labels.filesystem }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvemaintenancefailing
  - alert: CurveBackupStale
    expr: time() - max by (curve_cluster, namespace, persistentvolumeclaim, path) (curve_backup_last_success_timestamp_seconds
      and ((curve_backups > 1 and on (curve_cluster, path) curve_volume_size_bytes) or (curve_backups{persistentvolume!=""}
      > 1 and on (persistentvolume) curve_fs_claim_used_bytes)) unless on (curve_cluster, persistentvolume)
      curve_operator_claim_opted_out) > 26 * 3600 or time() - max by (curve_cluster) (curve_metadata_backup_last_success_timestamp_seconds)
      > 26 * 3600
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: The last backup of {{ or $labels.persistentvolumeclaim $labels.path "the metadata" }} is
        {{ $value | humanizeDuration }} old.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackupstale
  - alert: CurveClaimsUnprotected
    expr: count by (curve_cluster, namespace) (time() - curve_operator_claim_needs_backup_timestamp_seconds
      > 36 * 3600 unless on (curve_cluster, persistentvolume) curve_backup_last_success_timestamp_seconds)
      and on (curve_cluster) (curve_snapshotclone_leader == 1 unless curve_snapshotclone_store_up == 0)
    for: 1h
    labels:
      severity: warning
    annotations:
      summary: In namespace {{ $labels.namespace }}, {{ $value }} PVC(s) have no backup.
      runbook_url: docs/troubleshooting/runbooks.md#curveclaimsunprotected
  - alert: CurveBackupStoreUnavailable
    expr: max by (curve_cluster) (curve_snapshotclone_store_up and curve_snapshotclone_leader == 1) ==
      0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The backup target is unavailable.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackupstoreunavailable
  - alert: CurveBackupDamaged
    expr: sum by (curve_cluster) (increase(curve_snapshotclone_damaged_objects_total[36h])) > 0
    for: 0s
    labels:
      severity: critical
    annotations:
      summary: Objects of backups are missing or damaged.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackupdamaged
  - alert: CurveBackupLimitReached
    expr: max by (curve_cluster, namespace) (curve_snapshotclone_namespace_over_limit) == 1
    for: 1h
    labels:
      severity: warning
    annotations:
      summary: A namespace uses too much of the backup target.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackuplimitreached
  - alert: CurveBackupCollectorFailing
    expr: sum by (curve_cluster) (increase(curve_snapshotclone_collector_errors_total[60h])) > 1.5
    for: 1h
    labels:
      severity: warning
    annotations:
      summary: The data of deleted backups stays in the store.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackupcollectorfailing
  - alert: CurveSnapshotScheduleFailing
    expr: max(curve_operator_failing_snapshot_schedules) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Scheduled snapshots or backups are failing.
      runbook_url: docs/troubleshooting/runbooks.md#curvesnapshotschedulefailing
  - alert: CurveReplicationLagging
    expr: max by (curve_cluster, replication) (curve_replication_point_age_seconds) > 5 * max by (curve_cluster,
      replication) (curve_replication_interval_seconds)
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: The replication {{ $labels.replication }} has had no new point for {{ $value | humanizeDuration
        }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvereplicationlagging
  - alert: CurveReplicationNotReady
    expr: max by (curve_cluster, replication) (curve_csi_replication_ready) == 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Some PVCs of the replication {{ $labels.replication }} may be unable to fail over.
      runbook_url: docs/troubleshooting/runbooks.md#curvereplicationnotready
  - alert: CurveReplicationSuperseded
    expr: max by (curve_cluster, replication) (curve_replication_info{phase="Superseded"})
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: Both sites of the replication {{ $labels.replication }} are primary.
      runbook_url: docs/troubleshooting/runbooks.md#curvereplicationsuperseded
  - alert: CurveCertificateExpiring
    expr: min by (curve_cluster, role) (curve_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
      or min by (curve_cluster, node) (curve_node_certificate_expiry_timestamp_seconds > 0) - time() <
      14 * 86400
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: The certificate of {{ or $labels.role $labels.node }} expires in {{ $value | humanizeDuration
        }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvecertificateexpiring
  - alert: CurveKeyMissing
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason=~"key_missing|keyring_unreadable|keyring_outdated"})
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: A key for encrypted volumes or file systems is missing.
      runbook_url: docs/troubleshooting/runbooks.md#curvekeymissing
  - alert: CurveClockSkew
    expr: max by (curve_cluster) (curve_cluster_health_reason{reason="clock_wrong"})
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The clock of a machine is wrong.
      runbook_url: docs/troubleshooting/runbooks.md#curveclockskew
  - alert: CurveUpgradeStuck
    expr: max by (curve_cluster) (curve_cluster_phase{phase="Updating"}) == 1 or count by (curve_cluster)
      (count by (curve_cluster, version) (curve_build_info{component=~"mds|chunkserver|metaserver"}))
      > 1 or max by (curve_cluster) (curve_cluster_health_reason{reason="replica_halted"})
    for: 3h
    labels:
      severity: warning
    annotations:
      summary: An upgrade has not finished.
      runbook_url: docs/troubleshooting/runbooks.md#curveupgradestuck
  - alert: CurveOperationIncomplete
    expr: max by (curve_cluster, reason) (curve_cluster_health_reason{reason=~"no_pool|pool_incomplete|copyset_creating|collecting_reports|restore_findings"})
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: An operation has not been completed ({{ $labels.reason }}).
      runbook_url: docs/troubleshooting/runbooks.md#curveoperationincomplete
  - alert: CurveBackgroundLoopStuck
    expr: curve_background_loops_hung > 0 or ignoring (cause) increase(curve_background_loop_failures_total{cause="unexpected"}[1h])
      > 2
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The background loop "{{ $labels.loop }}" of {{ $labels.pod }} hangs or keeps failing.
      runbook_url: docs/troubleshooting/runbooks.md#curvebackgroundloopstuck
  - alert: CurveMetricsAbsent
    expr: up{curve_cluster!=""} == 0 or absent(curve_mds_leader)
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Prometheus gets no metrics from {{ or $labels.pod "any MDS" }}.
      runbook_url: docs/troubleshooting/runbooks.md#curvemetricsabsent
