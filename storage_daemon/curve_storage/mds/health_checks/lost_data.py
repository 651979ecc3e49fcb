"""Health checks for the data that was only on lost disks. See `topology.lost_copysets`."""

from collections import Counter
from collections.abc import Iterable

from curve_storage.diagnosis.catalog import remedy
from curve_storage.mds.context import MdsContext
from curve_storage.mds.health_checks.reason import HealthReason, join_truncated, name_volume
from curve_storage.mds.view.lost_data import VolumeLoss, find_filesystem_losses, find_volume_losses
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import format_size


def check_lost_data(context: MdsContext) -> Iterable[HealthReason]:
    """Report the volumes and file systems that have lost data, until they are deleted or the loss is accepted."""
    tables = context.tables
    lost = tables.lost_copysets.keys()
    by_pool: dict[str, list[VolumeLoss]] = {}
    for loss in find_volume_losses(tables, lost):
        if VOLUME_LABEL in loss.entry.labels:
            yield HealthReason(
                "files_lost",
                f"the object store {_describe(context, loss)} has lost file data. {remedy('files_lost')}",
                volume_ids=(loss.entry.id,),
            )
        else:
            by_pool.setdefault(loss.entry.pool, []).append(loss)
    for name, losses in sorted(by_pool.items()):
        pool = tables.pool_named(name)
        yield HealthReason(
            "data_lost",
            f"pool {name} has lost data of {join_truncated([_describe(context, each) for each in losses])}. "
            f"Reads and writes of it fail. {remedy('data_lost')}",
            pool_id=pool.id if pool else 0,
            volume_ids=tuple(each.entry.id for each in losses),
        )
    if names := [each.name for each in find_filesystem_losses(tables, lost)]:
        yield HealthReason(
            "files_lost",
            f"the file system {join_truncated(names)} has lost metadata. {remedy('files_lost')}",
            filesystems=tuple(names),
        )
    yield from _check_successors(context)


def _describe(context: MdsContext, loss: VolumeLoss) -> str:
    amounts = [f"up to {format_size(loss.size)}"] if loss.size else []
    amounts += [f"{len(loss.snapshots)} snapshot(s)"] if loss.snapshots else []
    return f"{name_volume(context, loss.entry)} ({', '.join(amounts)})"


def _check_successors(context: MdsContext) -> Iterable[HealthReason]:
    waiting = Counter(each.pool for each in context.tables.lost_copysets.values() if not each.successor)
    for pool in context.tables.pools.values():
        # The node of a local pool may be permanently lost, and no other volume needs that pool.
        if waiting[pool.id] and not pool.is_local:
            yield HealthReason(
                "recovery_stuck",
                f"{waiting[pool.id]} lost copysets of pool {pool.name} have not been replaced yet, which takes disks "
                f"in {pool.zones} zone(s). {remedy('recovery_stuck')}",
                pool_id=pool.id,
            )
