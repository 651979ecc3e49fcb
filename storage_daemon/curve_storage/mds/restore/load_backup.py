"""Replace the records in etcd with those of a backup.

This takes many transactions. The first stores a `RestoreRecord` with `loading` set, and the last clears that flag. An
MDS that becomes leader in between serves nothing and reports that the restore must be repeated.

The `RestoreRecord` is called the *marker* here. It remains after the loading, and makes the next leader bring the
records up to date (`restore.procedure`) before it serves them. A backup is handled as *pairs* of etcd keys and values.
"""

from collections.abc import Iterable, Mapping
from itertools import islice

from msgspec.structs import replace

from curve_storage.aio.pacing import batches, split_pairs
from curve_storage.aio.sharded_dict import ShardedDict
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Corruption, FailedPrecondition, InvalidArgument, NewerVersion, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import (
    PREFIX,
    ClusterRecord,
    CounterRecord,
    EtcdRecord,
    LevelRecord,
    RestoreRecord,
    decode,
    encode,
)
from curve_storage.mds.state.store import MAX_CHANGES, Store
from curve_storage.model.feature_level import LEVEL, OLDEST
from curve_storage.units import MiB

_MAX_TRANSACTION_BYTES = MiB
"""etcd rejects requests above 1.5 MiB by default."""
_PAIRS_PER_STEP = 2000
_CONCURRENT_COMMITS = 4


def new_pairs() -> ShardedDict[str, bytes]:
    """Return an empty dictionary for the key-value pairs of a backup. The segments of each volume form one shard."""
    return ShardedDict(lambda key: key.rpartition("/")[0])


def interrupted_error() -> Unavailable:
    """Return the error with which requests fail while a backup is only partly loaded."""
    return Unavailable(
        "a metadata backup is being loaded into etcd, or loading it was interrupted",
        todo="If the restore is no longer running, repeat it: curve metadata restore FILE",
    )


def verify_backup(pairs: Mapping[str, bytes], where: str = "the backup") -> ClusterRecord:
    """Verify all records of a backup and return its cluster record.

    Raises:
        Corruption: A record is damaged.
        NewerVersion: The backup needs a newer version.
        InvalidArgument: The backup has no cluster record, or was taken while another backup was being loaded.
    """
    return _require_cluster(_verify_records(pairs.items(), where), where)


async def verify_backup_in_steps(pairs: Mapping[str, bytes], where: str = "the backup") -> ClusterRecord:
    """Verify all records of a metadata backup and return its cluster record, pausing so that other tasks can run.

    Errors are those of `verify_backup`. A thread would slow down the event loop, which releases the GIL several times
    for each call and would have to wait to get it back.
    """
    cluster = None
    async for batch in batches(pairs.items()):
        cluster = _verify_records(batch, where) or cluster
    return _require_cluster(cluster, where)


def _verify_records(pairs: Iterable[tuple[str, bytes]], where: str) -> ClusterRecord | None:
    cluster = None
    for key, value in pairs:
        try:
            record = decode(key, value)
        except Corruption as error:
            raise Corruption(f"the backup's record {key} is corrupt", where=where, todo="Use another backup") from error
        if isinstance(record, ClusterRecord):
            cluster = record
        elif isinstance(record, LevelRecord) and record.level > LEVEL:
            raise NewerVersion(
                f"the backup requires feature level {record.level}, which this version does not support",
                where=where,
                todo="Run a newer version",
            )
        elif isinstance(record, RestoreRecord) and record.loading:
            raise InvalidArgument(
                "the backup was taken in the middle of a restore", where=where, todo="Use another backup"
            )
    return cluster


def _require_cluster(cluster: ClusterRecord | None, where: str) -> ClusterRecord:
    if cluster is None:
        raise InvalidArgument(
            "the backup contains no cluster metadata", where=where, todo="Check the file, and `etcd.prefix` of the MDS"
        )
    return cluster


def check_restorable(context: MdsContext, backup: str, disks: set[str], *, force: bool) -> None:
    """Raise FailedPrecondition if the backup must not replace the current metadata.

    There are two checks. The backup must belong to this cluster, whose ID is taken from the configuration if it is set
    there, otherwise from etcd, or from the disks if etcd cannot be trusted. Unless `force` is set, the present metadata
    must also be expendable: blank, in the middle of a restore, or known to be outdated, in which case the MDS refuses
    to serve it (`state.refusal`).

    Args:
        context: The state of the current term.
        backup: The cluster ID in the backup.
        disks: The cluster IDs that the running chunkservers report.
        force: Allow replacing metadata that appears to be up to date.
    """
    tables = context.tables
    assert tables.cluster is not None
    # An MDS that starts on an empty etcd makes up a cluster ID, so the ID of blank metadata means nothing.
    is_blank = not tables.pools and tables.restore is None
    # If the backup of the wrong cluster was loaded, the disks do not report the ID in etcd. Believe them, so that a
    # second restore can correct that.
    has_wrong_backup = tables.restore is not None and tables.cluster.cluster_id not in disks
    # Empty disks may have formed a new cluster after the loss of etcd, and that may have got a pool.
    has_no_data = not tables.filesystems and all(each.directory for each in tables.entries.values())
    cluster_ids = (
        disks
        if is_blank or has_wrong_backup or (force and has_no_data and backup in disks)
        else {tables.cluster.cluster_id}
    )
    if context.config.cluster_id:
        cluster_ids = {context.config.cluster_id}
    if cluster_ids and backup not in cluster_ids:
        raise FailedPrecondition(
            f"the backup belongs to cluster {backup}, but this cluster is {' or '.join(sorted(cluster_ids))}",
            todo="Use a backup of this cluster; nothing was changed",
        )
    is_expendable = is_blank or tables.restore is not None or context.state.refusal is not None
    if not (force or is_expendable):
        raise FailedPrecondition(
            "etcd already holds metadata of this cluster, and it does not appear to be outdated",
            todo="Nothing was changed. To replace it with the backup anyway, use --force",
        )


async def load(
    context: MdsContext, cluster: ClusterRecord, pairs: Mapping[str, bytes] | None, marker: RestoreRecord
) -> None:
    """Replace the metadata in etcd with the verified key-value `pairs` of a backup, and end the leadership term.

    `marker` is stored too. It makes the next MDS leader run the restore procedure before it serves requests. If `pairs`
    is None (an in-place restore), only the marker is written, so that the procedure updates the outdated records that
    etcd already has. The term ends even if loading fails, because the records in memory may no longer match etcd.
    """
    state = context.state
    # Fail all further requests and wait for the commits in flight, so that nothing else writes to etcd.
    store = await state.surrender(interrupted_error())
    try:
        if pairs is not None:
            await _replace_records(context, store, cluster, pairs, marker)
        # This clears `loading`, which completes the load.
        await store.commit({marker.key: encode(marker)}, ())
    finally:
        state.abandon(Unavailable("a metadata backup was loaded into etcd"))


async def _replace_records(
    context: MdsContext, store: Store, cluster: ClusterRecord, pairs: Mapping[str, bytes], marker: RestoreRecord
) -> None:
    """Make etcd hold the records of a backup, and the marker with `loading` set. Only the differences are written."""
    to_write = new_pairs()
    async for batch in batches(pairs.items(), _PAIRS_PER_STEP):
        to_write.update(batch)
    to_write.update({record.key: encode(record) for record in _records_to_keep(context, pairs, cluster)})
    # A backup that was taken during an earlier restore has that one's marker, which must not replace this one.
    to_write.pop(marker.key, None)

    # The marker comes first, so that no MDS serves a mixture of the backup and the previous records. The cluster record
    # goes with it, so that etcd has the backup's cluster ID even if the loading is interrupted.
    written = {marker.key: encode(replace(marker, loading=True)), cluster.key: to_write.pop(cluster.key)}
    await store.commit(written, ())

    to_delete = []
    async for key, value in store.load(PREFIX):
        if to_write.get(key) == value:
            del to_write[key]
        elif key not in to_write and key not in written:
            to_delete.append(key)
    for start in range(0, len(to_delete), MAX_CHANGES):
        await store.commit({}, to_delete[start : start + MAX_CHANGES])

    transactions = split_pairs(to_write, _MAX_TRANSACTION_BYTES, MAX_CHANGES)
    while group := list(islice(transactions, _CONCURRENT_COMMITS)):
        await gather_all([store.commit(puts, ()) for puts in group])
    await to_write.clear_in_steps()


def _records_to_keep(context: MdsContext, pairs: Mapping[str, bytes], cluster: ClusterRecord) -> list[EtcdRecord]:
    """Return the counters and the feature level that must survive the restore, because they never decrease.

    IDs below a counter's `reserved` may have been issued already, so the backup's lower value would issue them again.
    """
    tables = context.tables
    if tables.cluster is None or tables.cluster.cluster_id != cluster.cluster_id:
        # The counters of another cluster, or of the blank one on an empty etcd, say nothing about this one.
        return []
    kept: list[EtcdRecord] = []
    for name, reserved in tables.counters.items():
        counter = CounterRecord(name=name, reserved=reserved)
        old = decode(counter.key, pairs[counter.key]) if counter.key in pairs else None
        if not isinstance(old, CounterRecord) or old.reserved < reserved:
            kept.append(counter)
    level = LevelRecord(level=tables.level)
    old = decode(level.key, pairs[level.key]) if level.key in pairs else None
    old_level = old.level if isinstance(old, LevelRecord) else OLDEST
    if level.level > old_level:
        kept.append(level)
    return kept
