"""The types of the commands that mounts may not send, with which mypy checks that each of them is executed.

Who may send a command is decided by its traits. `codec` checks that these types agree with them.

- An `AdminCommand` is sent by an administrator without a session. Nothing detects a duplicate, so it is idempotent.
- A `MaintenanceCommand` is sent in a maintenance session, which needs an administrator's token and detects duplicates.
- `SnapshotCommand` is the part of `MaintenanceCommand` that concerns snapshots and restores. It has the same senders,
  and is a type of its own only because a separate function executes it.
"""

from curve_storage.fs.protocol.requests import (
    compaction,
    gc,
    partitions,
    quotas,
    referrals,
    restores,
    sessions,
    snapshots,
    space,
    stores,
    trash,
)

SnapshotCommand = (
    restores.BeginRestore | restores.AddRestoredItems | restores.FinishRestore | restores.AbortRestore
    | snapshots.BeginSnapshot | snapshots.CommitSnapshot | snapshots.PinSnapshot | snapshots.UnpinSnapshot
    | snapshots.ForgetSnapshot | snapshots.BeginCapture | snapshots.QuiesceWriters | snapshots.ResumeWriters
    | snapshots.AddSnapshotPage | snapshots.EndCapture
)  # fmt: skip

AdminCommand = (
    partitions.FormatPartition | partitions.DropPartition | partitions.ImportPage | quotas.SetQuota
    | quotas.CreateQuotaDirectory | quotas.DeleteQuotaDirectory | referrals.AddReferral | referrals.AcceptName
    | referrals.RevokeName | referrals.RemoveReferral | sessions.EvictSession | snapshots.DeleteSnapshot
    | space.HoldGarbage | space.ReportPartitions | stores.SetStores | trash.SetTrashRetention | trash.PurgeTrash
    | partitions.SetKeyRecord | sessions.ResumeAfterRescue
)  # fmt: skip
MaintenanceCommand = (
    SnapshotCommand | compaction.Compact | compaction.ForgetChangedChunks | gc.CollectGarbage
    | sessions.RenewMaintenance | space.ReportStore | space.RecordOrphanScan | trash.RestoreTrash | trash.ExpireTrash
)  # fmt: skip
