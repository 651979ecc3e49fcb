# Cases for `promtool test rules`. Each case maps series to their values, one per minute, in promtool's notation.
# A plain number is constant. A firing case must fire within four hours, and a quiet case must never fire.
CurveDataUnavailable:
  firing:
  - curve_cluster_health_reason{reason="copyset_unavailable"}: 1
  quiet:
  - curve_cluster_health_reason{reason="copyset_unavailable"}: 1 stale
CurveNoMdsLeader:
  firing:
  - up{curve_cluster="a",component="mds"}: 0
    curve_mds_leader{curve_cluster="b"}: 1
  quiet:
  - up{curve_cluster="a",component="mds"}: 1
    curve_mds_leader{curve_cluster="a",pod="1"}: 1 0x240
    curve_mds_leader{curve_cluster="a",pod="2"}: 0 0 1x240
  - up{job="another-product",component="mds"}: 0
CurveEtcdQuorumLost:
  firing:
  - curve_mds_etcd_up: 0
  quiet:
  - curve_mds_etcd_up{pod="1"}: 0
    curve_mds_etcd_up{pod="2"}: 1
CurveMetadataOutdated:
  firing:
  - curve_cluster_health_reason{reason="metadata_lost"}: 1
  quiet:
  - curve_cluster_health_reason{reason="metadata_restoring"}: 1 1 stale
CurvePoolFull:
  firing:
  - curve_cluster_health_reason{reason="disk_full"}: 1
  - curve_cluster_health_reason{reason="snapshots_block_writes"}: 1
  quiet:
  - curve_cluster_health_reason{reason="pool_nearly_full"}: 1
CurveUnrepairableBlocks:
  firing:
  - curve_chunkserver_blocks_unrepairable_total: 0 0 1
  quiet:
  - curve_chunkserver_blocks_unrepairable_total: 3 3 0 0
CurveVolumeStalled:
  firing:
  - curve_volume_condition{condition="stalled",path="/replicated"}: 1
    curve_volume_local_fault{path="/local"}: 1
  - curve_volume_condition{condition="stalled"}: 1
  quiet:
  - curve_volume_condition{condition="stalled",path="/local"}: 1
    curve_volume_local_fault{path="/local"}: 1
  - curve_volume_condition{condition="stalled"}: 1 1 0
CurveVolumeIOErrors:
  firing:
  - curve_volume_errors_total: 0 1x10
  - curve_volume_condition{condition="failed"}: 1
  - curve_volume_condition{condition="broken"}: 1
  quiet:
  - curve_volume_errors_total: 5
    curve_volume_condition{condition="failed"}: 0
  # The disk is declared lost after five minutes, and the pod is deleted ten minutes later.
  - curve_volume_errors_total{path="/local"}: 0x5 1x10 stale
    curve_volume_local_fault{path="/local"}: 1x5 stale
CurveLocalVolumesUnavailable:
  firing:
  - curve_cluster_health_reason{reason="local_volumes_unavailable"}: 1
  quiet:
  - curve_cluster_health_reason{reason="local_volumes_unavailable"}: 1 1 1 stale
CurveDataRescued:
  firing:
  - curve_cluster_health_reason{reason="data_rescued"}: 1
  quiet:
  - curve_cluster_health_reason{reason="volumes_damaged"}: 1
CurveDataLost:
  firing:
  - curve_cluster_health_reason{reason="data_lost"}: 1
  quiet:
  - curve_cluster_health_reason{reason="data_rescued"}: 1
CurveVolumesDamaged:
  firing:
  - curve_cluster_health_reason{reason="volumes_damaged"}: 1
  quiet:
  - curve_cluster_health_reason{reason="local_volumes_unavailable"}: 1
CurveMountStalled:
  firing:
  - curve_fs_mount_condition{condition="stalled"}: 1
  quiet:
  - curve_fs_mount_condition{condition="stalled"}: 1 1 0
CurveObjectStoreUnavailable:
  firing:
  - curve_fs_store_errors_total: 0+5x20
    curve_fs_store_bytes_total{operation="read"}: 100
  - curve_fs_store_up: 0
  quiet:
  - curve_fs_store_errors_total: 0+5x20
    curve_fs_store_bytes_total{operation="read"}: 0+100x20
    curve_fs_store_up: 1
CurveRedundancyReduced:
  firing:
  - curve_cluster_health_reason{reason="replica_behind"}: 1
  - curve_disk_up: 0
    curve_disk_copysets: 9
  quiet:
  - curve_disk_up: 0
    curve_disk_copysets: 0
  - curve_disk_up: 0
    curve_disk_copysets: 4
    curve_disk_scatter_width: 0
  - &long-rollout
    curve_disk_up{disk="1"}: 0x3 1x3 0x3 1x3 0x3 1x3
    curve_disk_up{disk="2"}: 1x3 0x3 1x3 0x3 1x3 0x3 1
    curve_disk_copysets{disk="1"}: 9
    curve_disk_copysets{disk="2"}: 9
    curve_cluster_health_reason{reason="chunkserver_unstable"}: 1
CurveDiskOffline:
  firing:
  # The leader of the MDS changes while the alert is pending.
  - curve_disk_up{pod="1"}: 0x3 stale
    curve_disk_up{pod="2"}: _x4 0x3 stale
    curve_cluster_health_reason{reason="chunkserver_unstable"}: 1
  quiet:
  - *long-rollout
  - curve_disk_up: 0
CurveDiskFailing:
  firing:
  - curve_cluster_health_reason{reason="disk_error"}: 1
  - curve_chunkserver_blocks_repaired_total: 0 1x10
  quiet:
  - curve_chunkserver_blocks_repaired_total: 4
CurveDiskSlow:
  firing:
  - &one-slow-disk
    curve_raft_log_sync_seconds_sum{pod="1"}: 0+200x30
    curve_raft_log_sync_seconds_sum{pod="2"}: 0+1x30
    curve_raft_log_sync_seconds_sum{pod="3"}: 0+1x30
    curve_raft_log_sync_seconds_count{pod="1"}: 0+1000x30
    curve_raft_log_sync_seconds_count{pod="2"}: 0+1000x30
    curve_raft_log_sync_seconds_count{pod="3"}: 0+1000x30
  quiet:
  - <<: *one-slow-disk
    curve_raft_log_sync_seconds_sum{pod="1"}: 0+50x30
  - <<: *one-slow-disk
    curve_raft_log_sync_seconds_sum{pod="2"}: 0+100x30
CurveRebuildStuck:
  firing:
  - curve_cluster_health_reason{reason="recovery_stuck"}: 1
  quiet:
  - curve_cluster_health_reason{reason="drain_stuck"}: 1x10 stale
CurveRecoveryDisabled:
  firing:
  - curve_scheduler_enabled{scheduler="recover"}: 0
  - curve_cluster_health_reason{reason="scheduler_off"}: 1
  quiet:
  - curve_scheduler_enabled{scheduler="level"}: 0
CurvePoolFillingUp:
  firing:
  - {curve_pool_capacity_bytes: 1000, curve_pool_used_bytes: 650+0.1x240}
  - curve_cluster_health_reason{reason="pool_nearly_full"}: 1
  - curve_disk_used_bytes{kind="metaserver",node="a"}: 900
    curve_disk_capacity_bytes{kind="metaserver",node="a"}: 1000
  quiet:
  - curve_disk_used_bytes{kind="metaserver",node="a"}: 800
    curve_disk_capacity_bytes{kind="metaserver",node="a"}: 1000
  - {curve_pool_capacity_bytes: 1000, curve_pool_used_bytes: 650+0.03x240}
  - {curve_pool_capacity_bytes: 1000, curve_pool_used_bytes: 0+1x240}
CurveClaimFull:
  firing:
  - {curve_volume_used_bytes: 995, curve_volume_available_bytes: 5}
  - {curve_volume_used_bytes: 1, curve_volume_available_bytes: 9, curve_volume_used_inodes: 9, curve_volume_available_inodes: 0}
  - {curve_fs_claim_used_bytes: 100, curve_fs_claim_quota_bytes: 100}
  quiet:
  - {curve_volume_used_bytes: 90, curve_volume_available_bytes: 10}
  - {curve_fs_claim_used_bytes: 100, curve_fs_claim_quota_bytes: 0}
CurveFileStoreFillingUp:
  firing:
  - curve_fs_store_used_ratio: 0.65+0.0001x240
  - curve_fs_store_used_ratio: 0.9x240
  quiet:
  - curve_fs_store_used_ratio: 0.65+0.00003x240
  - curve_fs_store_used_ratio: 0+0.001x240
CurveUnsentWritesOld:
  firing:
  - curve_fs_unsent_age_seconds: 0+60x20
  quiet:
  - curve_fs_unsent_age_seconds: 30
CurveMemoryRequestLow:
  firing:
  - curve_volumehost_memory_bytes: 400
    curve_volumehost_memory_request_bytes: 320
  quiet:
  - curve_volumehost_memory_bytes: 300
    curve_volumehost_memory_request_bytes: 320
  - curve_volumehost_memory_bytes: 400
CurveMaintenanceFailing:
  firing:
  - curve_fs_maintenance_failures_total: 0+1x90
  - curve_fs_maintenance_failures_total{task="orphans"}: 0 1 1 2x88
  quiet:
  - curve_fs_maintenance_failures_total: 0+1x20
  - curve_fs_maintenance_failures_total{task="orphans"}: 0 1x90
CurveBackupStale:
  firing:
  - curve_metadata_backup_last_success_timestamp_seconds: -86400
  - {curve_backup_last_success_timestamp_seconds: -86400, curve_backups: 2, curve_volume_size_bytes: 1}
  - curve_backup_last_success_timestamp_seconds{persistentvolume="a"}: -86400
    curve_backups{persistentvolume="a"}: 2
    curve_fs_claim_used_bytes{persistentvolume="a"}: 1
  quiet:
  - curve_metadata_backup_last_success_timestamp_seconds: -72000
  - {curve_backup_last_success_timestamp_seconds: -72000, curve_backups: 2, curve_volume_size_bytes: 1}
  - {curve_backup_last_success_timestamp_seconds: -86400, curve_backups: 1, curve_volume_size_bytes: 1}
  - {curve_backup_last_success_timestamp_seconds: -86400, curve_backups: 2, curve_fs_claim_used_bytes: 1}
  - curve_backup_last_success_timestamp_seconds{persistentvolume="a"}: -86400
    curve_backups{persistentvolume="a"}: 2
    curve_fs_claim_used_bytes{persistentvolume="a"}: 1
    curve_operator_claim_opted_out{persistentvolume="a"}: 1
CurveClaimsUnprotected:
  firing:
  - {curve_operator_claim_needs_backup_timestamp_seconds: -129600, curve_snapshotclone_leader: 1}
  - curve_operator_claim_needs_backup_timestamp_seconds{persistentvolume="a"}: -129600
    curve_backup_last_success_timestamp_seconds{persistentvolume="b"}: 0
    curve_snapshotclone_leader: 1
    curve_snapshotclone_store_up: 1
  quiet:
  - {curve_operator_claim_needs_backup_timestamp_seconds: -86400, curve_snapshotclone_leader: 1}
  - curve_operator_claim_needs_backup_timestamp_seconds{persistentvolume="a"}: -129600
    curve_backup_last_success_timestamp_seconds{persistentvolume="a"}: 0
    curve_snapshotclone_leader: 1
  - {curve_operator_claim_needs_backup_timestamp_seconds: -129600, curve_snapshotclone_leader: 0}
  - curve_operator_claim_needs_backup_timestamp_seconds: -129600
    curve_snapshotclone_leader: 1
    curve_snapshotclone_store_up: 0
CurveBackupStoreUnavailable:
  firing:
  - {curve_snapshotclone_store_up: 0, curve_snapshotclone_leader: 1}
  quiet:
  - {curve_snapshotclone_store_up: 0 0 1, curve_snapshotclone_leader: 1}
CurveBackupDamaged:
  firing:
  - curve_snapshotclone_damaged_objects_total: 0 0 1
  quiet:
  - curve_snapshotclone_damaged_objects_total: 3 3 0 0
CurveBackupLimitReached:
  firing:
  - curve_snapshotclone_namespace_over_limit: 1
  quiet:
  - curve_snapshotclone_namespace_over_limit: 0
CurveBackupCollectorFailing:
  firing:
  - curve_snapshotclone_collector_errors_total: 0x9 1x9 2x9
  quiet:
  - curve_snapshotclone_collector_errors_total: 0x9 1x9
CurveSnapshotScheduleFailing:
  firing:
  - curve_operator_failing_snapshot_schedules: 1
  quiet:
  - curve_operator_failing_snapshot_schedules: 0
CurveReplicationLagging:
  firing:
  - {curve_replication_point_age_seconds: 0+60x240, curve_replication_interval_seconds: 60}
  quiet:
  - {curve_replication_point_age_seconds: 240 300 360 70x240, curve_replication_interval_seconds: 60}
  - curve_replication_point_age_seconds{replication="hourly"}: 3600
    curve_replication_interval_seconds{replication="hourly"}: 3600
    curve_replication_interval_seconds{replication="other"}: 60
CurveReplicationNotReady:
  firing:
  - curve_csi_replication_ready: 0
  quiet:
  - curve_csi_replication_ready: 1
CurveReplicationSuperseded:
  firing:
  - curve_replication_info{phase="Superseded"}: 1
  quiet:
  - curve_replication_info{phase="Replicating"}: 1
CurveCertificateExpiring:
  firing:
  - curve_certificate_expiry_timestamp_seconds: 1200000
  - curve_node_certificate_expiry_timestamp_seconds: 1200000
  quiet:
  - curve_certificate_expiry_timestamp_seconds: 1300000
  - curve_node_certificate_expiry_timestamp_seconds: 0
CurveKeyMissing:
  firing:
  - curve_cluster_health_reason{reason="key_missing"}: 1
  - curve_cluster_health_reason{reason="keyring_unreadable"}: 1
  - curve_cluster_health_reason{reason="keyring_outdated"}: 1
  quiet:
  - curve_cluster_health_reason{reason="key_missing"}: 1x2 stale
CurveClockSkew:
  firing:
  - curve_cluster_health_reason{reason="clock_wrong"}: 1
  quiet:
  - curve_cluster_health_reason{reason="clock_wrong"}: 1x5 stale
CurveUpgradeStuck:
  firing:
  - curve_cluster_phase{phase="Updating"}: 1
  - curve_cluster_health_reason{reason="replica_halted"}: 1
  - curve_build_info{component="chunkserver",version="1"}: 1
    curve_build_info{component="mds",version="2"}: 1
  quiet:
  - curve_cluster_phase{phase="Updating"}: 1x120
    curve_build_info{component="chunkserver",version="1"}: 1x120
    curve_build_info{component="mds",version="2"}: 1
CurveOperationIncomplete:
  firing:
  - curve_cluster_health_reason{reason="restore_findings"}: 1
  quiet:
  - curve_cluster_health_reason{reason="no_pool"}: 1x20 stale
CurveBackgroundLoopStuck:
  firing:
  - curve_background_loops_hung{loop="scrub"}: 1
  - curve_background_loop_failures_total{loop="scrub",cause="unexpected"}: 0+1x240
  quiet:
  - curve_background_loops_hung{loop="scrub"}: 0 1x5 0x240
  - curve_background_loop_failures_total{loop="scrub",cause="expected"}: 0+60x240
  - curve_background_loop_failures_total{loop="scrub",cause="unexpected"}: 0x100 1x140
CurveMetricsAbsent:
  firing:
  - up{job="another-product"}: 1
  - up{curve_cluster="a"}: 0
    curve_mds_leader: 1
  quiet:
  - up{job="another-product"}: 0
    up{curve_cluster="a"}: 0x5 1
    curve_mds_leader: 1
