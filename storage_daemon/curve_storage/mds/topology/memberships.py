"""Keep the members in each copyset's record up to date with what its Raft leader reports.

The Raft group decides its membership, and the record only follows. A membership has an *epoch*, which starts at 1 and
increases with every completed change. A leader reports a membership as soon as it is in its log, before it is
committed. Replacing member 3 with member 4 gives these reports, if the record has epoch 7:

    Membership                   Epoch  Change   Stored
    1, 2, 3 and the learner 4    7      RUNNING  no
    joint: 1, 2, 3 and 1, 2, 4   7      RUNNING  no
    1, 2, 4, not yet committed   8      RUNNING  no
    1, 2, 4, committed           8      DONE     yes

The record also says whether a new copyset is *established*, which means that it may get data (see `new_copysets`).

A *rescue* makes one surviving replica the only voter after disks have been declared lost. It raises the epoch by
EPOCH_JUMP (1000), and `record.rescue` is set until its volumes have been repaired. Metadata that was restored from an
older backup has *forgotten* the rescue. If the record has epoch 7 and a leader reports 1008, the jump reveals it.
"""

import msgspec

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import EPOCH_JUMP, CopysetRecord, PendingRescue
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.new_copysets import may_establish
from curve_storage.mds.view.operations import ChangeState, LeaderReport
from curve_storage.mds.view.reports import ReplicaReport


async def store_reported(context: MdsContext, chunkserver: int, keys: list[CopysetKey]) -> None:
    """Store in etcd what a chunkserver's heartbeat has revealed about the members of these copysets."""
    # A new copyset can also become established because a member has gone offline, which changes no report.
    keys = sorted((context.monitor.servers[chunkserver].replicas.keys() & context.tables.unestablished).union(keys))
    # Most heartbeats change nothing, and need not wait for the lock. The others are examined again under it.
    if not any(_updated_record(context, chunkserver, key) for key in keys):
        return
    async with context.topology_lock:
        updates = (_updated_record(context, chunkserver, key) for key in keys)
        await context.state.commit_in_batches([record for record in updates if record is not None])


def _updated_record(context: MdsContext, chunkserver: int, key: CopysetKey) -> CopysetRecord | None:
    """Return the copyset's record as updated by the latest reports, or None if it is unchanged."""
    record = context.tables.copysets.get(key)
    if record is None:
        return None
    changed = record
    report = context.monitor.leaders.get(key)
    if report is not None and report.leader == chunkserver and report.voters and _supersedes(report, record):
        members = tuple(sorted(report.voters))
        rescue = record.rescue or find_forgotten_rescue(report, record.epoch)
        changed = msgspec.structs.replace(record, members=members, epoch=report.epoch, established=True, rescue=rescue)
    elif not record.established and may_establish(context.tables, context.monitor, record, context.clock.monotonic()):
        changed = msgspec.structs.replace(record, established=True)
    return None if changed == record else changed


def find_forgotten_rescue(report: LeaderReport | ReplicaReport, recorded_epoch: int) -> PendingRescue | None:
    """Return the rescue that a copyset has had since `recorded_epoch`, which means that the metadata predates it.

    The rescue may not have finished, so its remaining steps must be repeated. Until then, the copyset may not know all
    the chunks that were allocated in it. `survivor` and `epoch` are 0 in the result, as the survivor leads already.
    """
    # Half a jump suffices, because the jump may have started below `recorded_epoch`. That happens if the survivor and
    # the metadata of that time were both behind.
    if report.epoch >= recorded_epoch + EPOCH_JUMP // 2:
        return PendingRescue(survivor=0, epoch=0, term=report.term)
    return None


def may_have_forgotten_rescue(context: MdsContext, key: CopysetKey) -> bool:
    """Return whether a copyset's record may lack a rescue, because its leader's report has not been stored yet."""
    record = context.tables.copysets.get(key)
    # Check even if the metadata lists no lost disk (`tables.lost`). Only the copyset's leader may remember the loss.
    if record is None or record.rescue is not None:
        return False
    report = context.monitor.leaders.get(key)
    return report is None or find_forgotten_rescue(report, record.epoch) is not None


def _supersedes(report: LeaderReport, record: CopysetRecord) -> bool:
    """Return whether the membership that a leader reports should replace the stored one."""
    if _is_uncommitted(report, record):
        return False
    return report.epoch > record.epoch or _is_learner_removal_undone(report, record)


def _is_uncommitted(report: LeaderReport, record: CopysetRecord) -> bool:
    """Return whether a report has the result of a change that is not committed yet, as in the third row of the table.

    Member 3 may still be needed for an election then. It stays in the record, which keeps it from being retired.
    """
    # A report with learners is from the start of the next change, so its epoch is committed.
    return report.change is ChangeState.RUNNING and report.epoch == record.epoch + 1 and not report.learners


def _is_learner_removal_undone(report: LeaderReport, record: CopysetRecord) -> bool:
    """Return whether the record must go back by one epoch, because the change that it reflects was lost.

    This happens only to a change that removes leftover learners:

    1. Leader A appends the removal, as epoch 8, and fails before it is committed.
    2. Leader B has the entry and reports epoch 8. It did not start the change, so it does not report RUNNING, and the
       record gets epoch 8.
    3. Leader C lacks the entry. It reports epoch 7, with the same voters and with the learners.

    A change of the voters cannot be undone in this way, because any later leader completes a joint membership.
    """
    return bool(report.learners) and report.epoch + 1 == record.epoch and set(report.voters) == set(record.members)
