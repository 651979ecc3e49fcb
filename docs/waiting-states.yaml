# Every state in which a cluster, a pool, a PVC or a task waits for something that may never come, with its exit.
#
# `make docs` generates reference/waiting-states.md from this file. tests/unit/docs/test_waiting_states.py checks that:
#
# - each of the `findings` is in curve_storage/diagnosis/catalog.yaml;
# - the remedy of one of these findings names each command that `remedy` names;
# - each of the `tests`, which run the remedy, exists;
# - each health reason of the MDS is among the `findings` of a state, or in `not_waiting`.

states:
  Disks and pools:
  - state: Data has too few replicas
    waits_for: A disk or node that is down
    findings: [node_down, chunkserver_offline, chunkserver_unstable, disk_error, copyset_degraded, replica_lost]
    remedy: Curve rebuilds the replicas by itself. Remove the disk from the spec, or run `curve chunkserver drain`
    tests:
    - tests/unit/operator/test_scale_in.py::test_disk_of_deleted_node_is_drained_only_after_it_is_offline
    - tests/unit/cli/test_cluster_commands.py::test_lost_chunkserver_can_be_drained_to_its_replacement
  - state: A rebuild does not begin
    waits_for: A disk with free space in a suitable zone
    findings: [recovery_stuck, zone_shared]
    remedy: Add a disk
    tests: [tests/simulation/scenarios/test_rebuilds.py::test_writes_continue_when_the_only_spare_disk_is_too_small]
  - state: A repair does not begin
    waits_for: A scheduler that was disabled
    findings: [scheduler_off]
    remedy: Run `curve scheduler enable`
    tests: [tests/unit/mds/test_health.py::test_disabled_scheduler_is_reported_only_when_it_blocks_recovery]
  - state: A replica lags
    waits_for: A disk that hangs
    findings: [replica_behind]
    remedy: Drain the disk
    tests: [tests/simulation/scenarios/test_members_that_store_nothing.py::test_disk_whose_clone_ran_briefly_is_reported_and_can_be_drained]
  - state: A drain does not end
    waits_for: A disk that can take the replicas
    findings: [drain_stuck]
    remedy: Add a disk, or run `curve chunkserver activate`
    tests:
    - tests/simulation/scenarios/test_rebuilds.py::test_writes_continue_when_the_only_spare_disk_is_too_small
    - tests/unit/mds/test_health.py::test_drain_without_target_is_reported_as_stuck
  - state: A disk that has left the spec is not drained
    waits_for: Enough other disks, or the deletion of its pool
    findings: [resource_not_ready]
    remedy: Do what the condition `DisksRemoved` says, or put the disk back into the spec
    tests: [tests/unit/operator/test_scale_in.py::test_readded_disk_is_reactivated_unless_drained_manually]
  - state: Writes, or the flattening of a clone, wait
    waits_for: Free space
    findings: [disk_full, snapshots_block_writes]
    remedy: Add disks, or delete volumes or snapshots
    tests:
    - tests/simulation/scenarios/test_full_pool.py::test_writes_to_a_full_pool_wait_with_a_reason_and_resume_when_space_is_freed
    - tests/simulation/scenarios/test_space.py::test_volume_whose_snapshot_takes_promised_space_waits_and_its_neighbour_does_not
  - state: A new PVC stays `Pending`
    waits_for: Room in its pool
    findings: [capacity_exhausted]
    remedy: Request less space, delete volumes or add disks
    tests: [tests/integration/mds/test_etcd_full.py::test_fully_provisioned_pool_rejects_volumes_until_one_is_deleted]
  - state: A pool is missing, half created or half deleted
    waits_for: A command that was interrupted
    findings: [no_pool, pool_incomplete]
    remedy: Run `curve pool create` or `curve pool delete` again
    tests:
    - tests/unit/mds/test_heartbeat.py::test_interrupted_pool_creation_is_resumed
    - tests/unit/mds/test_pool_deletion.py::test_interrupted_pool_deletion_blocks_recreation_and_can_be_resumed
  - state: The I/O of local volumes waits
    waits_for: Their only disk
    findings: [local_volumes_unavailable]
    remedy: Run `curve rescue`
    tests: [tests/integration/playground/test_local_volumes.py::test_lost_volume_fails_its_io_and_a_new_disk_replaces_the_lost_one]
  - state: I/O waits, and so do snapshots, rollbacks, fencing and key rotations
    waits_for: A majority of a copyset's replicas
    findings: [copyset_unavailable, disk_erased]
    remedy: Run `curve rescue`
    tests:
    - tests/simulation/scenarios/test_rescue.py::test_volumes_continue_from_a_lagging_survivor
    - tests/simulation/scenarios/test_rescue.py::test_shared_files_continue_from_a_lagging_survivor
  - state: The cluster stays degraded after a rescue
    waits_for: A check of the data
    findings: [data_rescued]
    remedy: Run `curve rescue --accept`
    tests:
    - tests/simulation/scenarios/test_rescue.py::test_rescue_lets_a_restore_of_the_metadata_finish
    - e2e/tests/test_rescue.py::test_cluster_is_rescued_from_one_node_and_then_upgraded
  - state: I/O fails after a rescue
    waits_for: A decision about data that has no replica left
    findings: [data_lost, files_lost]
    remedy: Restore a backup, or run `curve rescue --accept-loss VOLUME`
    tests:
    - tests/simulation/scenarios/test_lost_copysets.py::test_lost_data_is_reported_and_fails_until_the_loss_is_accepted
    - tests/simulation/scenarios/test_lost_copysets.py::test_mount_fails_when_its_metadata_is_lost_and_the_file_system_can_be_deleted

  Metadata and keys:
  - state: etcd lacks a member
    waits_for: The member's node
    findings: [node_down]
    remedy: The operator replaces the member by itself
    tests: [tests/unit/operator/test_etcd_members.py::test_member_on_dead_node_is_replaced_after_timeout_and_wiped_when_node_returns]
  - state: Nothing can be created or changed
    waits_for: Free space in etcd
    findings: [resource_waiting]
    remedy: The operator defragments etcd by itself. If its status says so, raise `quota-backend-bytes`
    tests:
    - tests/unit/operator/test_etcd_members.py::test_nospace_alarm_is_disarmed_only_if_defragmentation_frees_space
    - tests/integration/mds/test_etcd_full.py::test_mds_serves_reads_while_etcd_is_full_and_recovers_when_space_is_freed
  - state: No MDS leads
    waits_for: A majority of etcd's members
    findings: [etcd_unavailable, mds_unreachable]
    remedy: Run `kubectl curve rescue NODE...`
    tests:
    - tests/integration/operator/test_etcd.py::test_etcd_restarts_from_its_survivor_and_the_mds_restores_the_metadata
    - e2e/tests/test_rescue.py::test_cluster_is_rescued_from_one_node_and_then_upgraded
  - state: The MDS does not serve
    waits_for: Metadata that etcd has lost
    findings: [metadata_lost, metadata_outdated]
    remedy: Run `curve metadata restore`
    tests: [tests/integration/fs/test_metadata_restore.py::test_restore_into_empty_etcd_recovers_volumes_and_mounts_in_use]
  - state: A restore of the metadata does not end
    waits_for: Disks that are lost
    findings: [metadata_restoring]
    remedy: Declare the disks lost, as `curve metadata status` says
    tests:
    - tests/simulation/scenarios/test_rescue.py::test_rescue_lets_a_restore_of_the_metadata_finish
    - tests/simulation/scenarios/test_restores_after_changes.py::test_backup_from_before_a_pool_was_deleted_is_restored_without_a_loss
  - state: The cluster stays degraded after such a restore
    waits_for: A review of the differences
    findings: [restore_findings]
    remedy: Run `curve metadata accept`
    tests: [tests/integration/fs/test_metadata_restore.py::test_restore_into_empty_etcd_recovers_volumes_and_mounts_in_use]
  - state: Encrypted PVCs cannot be mounted or created, and no rotation begins
    waits_for: A key, or the whole keyring
    findings: [key_missing, keyring_outdated, keyring_unreadable]
    remedy: Run `curve key merge` or, without a copy, `curve key rotate --lost`
    tests:
    - tests/unit/cli/test_key_generation.py::test_merge_keeps_all_keys_and_activates_only_a_successor
    - tests/simulation/scenarios/test_replication_keys.py::test_promotion_reports_the_volumes_whose_key_is_missing_until_it_is_merged
    - tests/unit/mds/test_keys.py::test_data_keys_are_recovered_without_a_copy_of_the_removed_key
    - tests/unit/mds/test_keys.py::test_new_keyring_is_usable_once_the_old_key_is_declared_lost
  - state: A key rotation does not end
    waits_for: A standby site that lacks the new key
    findings: [replication_lagging]
    remedy: If that site is lost, run `curve replication delete`
    tests: [tests/simulation/scenarios/test_replication_keys.py::test_backups_keep_the_shared_key_after_a_restart_until_the_replication_is_deleted]

  Upgrades and deletion:
  - state: A rollout does not end
    waits_for: A pod with a wrong image or setting
    findings: [resource_waiting, pod_not_ready]
    remedy: Correct the spec
    tests: [tests/unit/operator/test_rollout.py::test_never_ready_pod_is_deleted_to_apply_corrected_image]
  - state: A new cluster does not start on an earlier cluster's data
    waits_for: The choice to adopt or to erase that data
    findings: [earlier_data]
    remedy: Name the earlier cluster's ID in `earlierData.adopt` or `earlierData.erase`
    tests:
    - tests/unit/operator/test_earlier_data.py::test_new_cluster_waits_until_the_data_is_adopted
    - tests/unit/operator/test_earlier_data.py::test_erasing_starts_an_empty_cluster_and_spares_every_later_one
  - state: A new cluster does not start without the data to adopt
    waits_for: The disks of the cluster in `earlierData.adopt`
    findings: [earlier_data]
    remedy: Mount them or correct their paths, or remove `earlierData.adopt`
    tests:
    - tests/unit/operator/test_earlier_data.py::test_adoption_waits_until_the_disks_are_mounted
    - tests/unit/operator/test_earlier_data.py::test_cluster_with_nothing_to_adopt_starts_only_without_that_choice
  - state: A new cluster does not start before its nodes are examined
    waits_for: A node or disk that may hold an earlier cluster's data
    findings: [resource_not_serving]
    remedy: Repair it, or remove it from the spec
    tests: [tests/unit/operator/test_earlier_data.py::test_node_that_cannot_be_examined_holds_up_the_cluster_until_it_is_repaired]
  - state: A rollout passes over a node
    waits_for: A node that accepts new pods
    findings: [rollout_blocked, node_cordoned, node_tainted]
    remedy: Uncordon the node, remove its taint, or do what the condition says
    tests: [tests/unit/operator/test_rollout_obstacles.py::test_node_that_would_refuse_new_pods_is_passed_over_until_it_accepts_them]
  - state: A rollout does not stop a daemon for its new image
    waits_for: An image that the node can pull and run
    findings: [rollout_blocked]
    remedy: Correct the image or the pull secrets
    tests: [tests/unit/operator/test_image_checks.py::test_no_daemon_is_stopped_until_the_image_is_corrected]
  - state: A resource is neither changed nor deleted
    waits_for: An operator that is paused or gone
    findings: [resource_waiting]
    remedy: Resume or install the operator, or transfer the cluster to another one
    tests:
    - tests/unit/operator/test_plan.py::test_paused_cluster_gets_no_actions
    - tests/integration/operator/test_least_privilege.py::test_only_one_of_two_operators_manages_a_cluster_until_handover
  - state: A replacement of the credentials does not end
    waits_for: A healthy cluster
    findings: [resource_not_ready]
    remedy: The operator continues by itself at the deadline
    tests: [tests/unit/operator/test_replacement.py::test_intruder_who_keeps_copysets_unhealthy_delays_the_restarts_only_until_the_deadline]
  - state: The feature level does not rise
    waits_for: The upgrade of a disk that is lost
    findings: [upgrade_unfinished]
    remedy: Remove the disk from the spec, or run `curve chunkserver drain`
    tests: [tests/unit/mds/test_feature_levels.py::test_level_rises_once_an_old_disk_that_never_returns_is_drained]
  - state: Replicas have halted
    waits_for: A newer version
    findings: [replica_halted]
    remedy: Upgrade their daemon
    tests: [tests/unit/consensus/test_newer_commands.py::test_halted_member_resumes_after_an_upgrade]
  - state: A cluster or file system is not deleted
    waits_for: The deletion of its data, or an MDS that can check for it
    findings: [deletion_blocked]
    remedy: Confirm the deletion with `kubectl annotate`. A refused uninstallation names the same objects and command
    tests:
    - tests/unit/operator/test_deletion.py::test_unreachable_mds_blocks_deletion_once_pool_exists
    - tests/unit/operator/test_filesystem.py::test_data_unknown_to_mds_is_deleted_only_when_confirmed
    - tests/integration/operator/test_release_lifecycle.py::test_cluster_release_with_volumes_is_uninstalled_only_after_confirmation
  - state: The deletion of a file system fails
    waits_for: Its metaservers or its bucket
    findings: [resource_not_ready]
    remedy: Run the command in the message, which has `--leave-metadata` or `--leave-objects`
    tests:
    - tests/integration/operator/test_filesystems.py::test_file_system_without_mds_record_or_metaserver_quorum_can_be_force_deleted
    - tests/simulation/scenarios/test_exits.py::test_file_system_whose_store_is_gone_is_deleted_as_the_error_says

  Pods and mounts:
  - state: A pod cannot get its volume or its database
    waits_for: A failed node that has it
    findings: [node_not_ready, attached_elsewhere, database_in_use]
    remedy: Curve fences the node by itself. If pods stay on it, give it the taint `node.kubernetes.io/out-of-service`
    tests:
    - tests/integration/csi/test_node_loss.py::test_lost_node_is_fenced_before_its_pods_are_deleted
    - tests/unit/csi/test_refusals.py::test_mount_of_a_ready_node_is_fenced_only_with_the_out_of_service_taint
    - tests/unit/csi/test_recovery_controller.py::test_stale_attachments_are_released_only_when_safe
  - state: A pod's file system stays read-only or shut down after an error
    waits_for: The end of all pods that use it
    findings: [volume_broken]
    remedy: Curve restarts the pods that have an owner. Delete the others
    tests:
    - tests/unit/csi/test_recovery_controller.py::test_all_pods_of_broken_volume_are_restarted_but_not_a_waiting_replacement
    - tests/integration/volumehost/test_csi_staging.py::test_broken_file_system_is_reported_and_repaired_when_its_last_pod_has_gone
  - state: A mount keeps its locks, and blocks a drain of a store or a deletion
    waits_for: Its node
    findings: [mount_silent]
    remedy: Run `curve fs release`. An erased node that returns does that by itself
    tests:
    - tests/integration/fs/test_csi.py::test_fenced_node_loses_the_volume_and_cannot_write
    - tests/unit/fs/maintenance/test_stores.py::test_drain_continues_when_a_mount_that_never_returns_is_released
    - tests/integration/fs/test_reboot.py::test_erased_node_releases_its_earlier_mount_and_its_locks
  - state: The drain of a store fails
    waits_for: The store or its target
    findings: [maintenance_failing, resource_waiting]
    remedy: Run `curve fs store reopen`
    tests: [tests/unit/fs/maintenance/test_stores.py::test_cancelled_drain_cannot_be_finished_by_a_delayed_worker]
  - state: Reads and writes of shared files wait
    waits_for: Their object store, or the cold store
    findings: [object_store_unavailable]
    remedy: Create another file system, and run `kubectl curve restore --replace PVC --from backup --class OLD=NEW`
    tests: [tests/simulation/scenarios/test_exits.py::test_files_whose_store_is_gone_are_restored_in_another_file_system]
  - state: No pod can start with a PVC
    waits_for: A migration whose command has stopped
    findings: [claim_migrating]
    remedy: Repeat `kubectl curve migrate`, or run `kubectl curve migrate pvc/NAME --back-to PV`
    tests: [tests/integration/operator/test_migrate_command.py::test_migration_survives_an_interruption_after_every_step_and_can_be_taken_back]
  - state: The last pass of a migration does not begin
    waits_for: A node that does not answer, where a deleted pod may still write
    findings: [claim_migrating]
    remedy: Bring the node back, or power it off and give it the out-of-service taint
    tests: [tests/integration/operator/test_migrate_command.py::test_copy_waits_for_a_node_that_does_not_answer_until_it_is_out_of_service]

  Snapshots, backups and standby sites:
  - state: A schedule takes no more snapshots
    waits_for: Space that the PVC's only snapshot holds
    findings: [schedule_failing]
    remedy: Delete the snapshot that the message names, or raise `snapshotSpacePercent`
    tests:
    - tests/unit/operator/test_snapshot_schedule.py::test_schedule_whose_only_snapshot_has_reached_the_limit_keeps_it_and_names_the_remedy
    - tests/simulation/scenarios/test_exits.py::test_snapshots_resume_after_a_single_one_has_reached_the_limit
  - state: A VolumeSnapshot is not ready, and keeps its PVC from being deleted
    waits_for: A snapshot controller, or the bucket
    findings: [snapshot_pending, snapshot_failed, claim_kept_for_snapshot]
    remedy: Run `kubectl delete volumesnapshot`
    tests:
    - tests/integration/csi/test_snapshots.py::test_snapshot_that_never_starts_keeps_its_claim_only_until_it_is_deleted
    - tests/integration/csi/test_snapshots.py::test_naming_a_bucket_backs_up_a_claim_and_a_failed_backup_does_not_block_its_deletion
  - state: A backup, or a restore that is not instant, does not end
    waits_for: The bucket
    findings: [backup_store_unavailable]
    remedy: Run `curve backup cancel`
    tests:
    - tests/simulation/scenarios/test_exits.py::test_backup_that_waits_for_its_bucket_can_be_cancelled_and_frees_its_snapshot
    - tests/simulation/scenarios/test_directory_backups.py::test_cancelled_restore_leaves_nothing
  - state: Reads of a restored PVC wait or fail
    waits_for: Its backup, or the whole bucket
    findings: [restore_waiting]
    remedy: Set another backup target if necessary, and run `curve backup restore ID PATH --partial`
    tests:
    - tests/simulation/scenarios/test_instant_restore.py::test_damage_fails_only_its_own_range_until_the_loss_is_accepted
    - tests/simulation/scenarios/test_exits.py::test_instant_restore_ends_after_its_bucket_was_replaced_by_an_empty_one
  - state: A PVC that restores itself stays `Pending`
    waits_for: The former cluster's backup
    findings: [provisioning_failed]
    remedy: Annotate it with `csi.curve.io/restore-from=none`
    tests: [tests/simulation/scenarios/test_auto_restore.py::test_claims_that_need_no_backup_leave_it_for_the_one_that_does]
  - state: A promotion or a demotion does not end
    waits_for: The other site
    findings: [replication_lagging]
    remedy: Run `curve replication promote --force` at the remaining site
    tests:
    - tests/integration/playground/test_replication.py::test_forced_failover_recovers_every_commit_from_before_the_point
    - tests/simulation/scenarios/test_exits.py::test_demotion_whose_peer_is_gone_is_taken_back_and_the_replication_deleted
  - state: Both sites are primary
    waits_for: A decision between them
    findings: [replication_superseded]
    remedy: Demote the outdated site with `--force`
    tests: [tests/simulation/scenarios/test_replication.py::test_failback_sends_only_changes_and_keeps_the_abandoned_writes]
  - state: A PVC stays `Pending` after a promotion
    waits_for: Data that the lost site never sent
    findings: [waiting_for_promotion, provisioning_failed]
    remedy: Annotate it with `csi.curve.io/awaits-data=false`
    tests: [tests/integration/csi/test_standby_site.py::test_claims_at_the_standby_wait_through_a_drill_and_get_the_replicated_data]
  - state: A replication stays `Deleting`, although its volumes are usable
    waits_for: The bucket
    findings: [backup_store_unavailable]
    remedy: Set another backup target
    tests: [tests/simulation/scenarios/test_exits.py::test_deletion_of_a_replication_frees_its_volumes_without_the_bucket_and_ends_with_a_new_one]

not_waiting:
  collecting_reports: It ends when the new leader's grace period does.
  copyset_creating: It ends by itself, or becomes a reason about the disks.
  pool_nearly_full: It is a warning.
  clock_wrong: It is a warning.
  volumes_damaged: Reads of the corrupt blocks fail at once.
