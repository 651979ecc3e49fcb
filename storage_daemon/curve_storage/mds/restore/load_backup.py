"""The records of a backup take the place of those in etcd.

That needs many transactions. The first one stores a `RestoreRecord` that says `loading`, the last one takes that word
back: whoever leads in between serves nothing, and asks for the restore to be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from curve_storage.errors import Corruption, FailedPrecondition, InvalidArgument, NewerVersion, Unavailable
from curve_storage.feature_level import LEVEL
from curve_storage.mds.context import Core
from curve_storage.mds.state.records import (
    PREFIX,
    ClusterRecord,
    Counter,
    LevelRecord,
    Record,
    RestoreRecord,
    decode,
    encode,
)
from curve_storage.mds.state.store import MAX_CHANGES


def interrupted() -> Unavailable:
    return Unavailable(
        "a backup of the metadata is being loaded into etcd, or that was interrupted",
        todo="Unless it still runs, repeat it: curve metadata restore FILE",
    )


def check(pairs: Mapping[str, bytes], where: str = "the backup") -> ClusterRecord:
    """Whose they are. Raises Corruption, NewerVersion, InvalidArgument."""
    cluster = None
    for key, value in pairs.items():
        try:
            record = decode(key, value)
        except Corruption as error:
            raise Corruption(f"its record {key} is damaged", where=where, todo="Take another backup") from error
        if isinstance(record, ClusterRecord):
            cluster = record
        elif isinstance(record, LevelRecord) and record.level > LEVEL:
            raise NewerVersion(f"it is of feature level {record.level}", where=where, todo="Run a newer version")
        elif isinstance(record, RestoreRecord) and record.loading:
            raise InvalidArgument("it was made in the middle of a restore", where=where, todo="Take another backup")
    if cluster is None:
        raise InvalidArgument(
            "it has no metadata of a cluster", where=where, todo="Check the file, and `etcd.prefix` of the MDS"
        )
    return cluster


def admit(core: Core, backup: str, disks: set[str], *, force: bool) -> None:
    """backup: its cluster's id. disks: the clusters that chunkservers say they belong to. Raises FailedPrecondition."""
    tables = core.tables
    assert tables.cluster is not None
    blank = not tables.pools and tables.restore is None
    wrong = tables.restore is not None and tables.cluster.cluster_id not in disks  # a mistake can be mended
    mine = disks if blank or wrong else {tables.cluster.cluster_id}
    if core.config.cluster_id:
        mine = {core.config.cluster_id}
    if mine and backup not in mine:
        raise FailedPrecondition(
            f"the backup is of cluster {backup}, and this is {' or '.join(sorted(mine))}",
            todo="Take a backup of this cluster; nothing was changed",
        )
    if not (force or blank or tables.restore is not None or core.state.refusal is not None):
        raise FailedPrecondition(
            "etcd holds metadata of this cluster, and nothing shows that they are older than its data",
            todo="Nothing was changed. To give them up for the backup all the same: --force",
        )


async def load(core: Core, cluster: ClusterRecord, pairs: Mapping[str, bytes] | None, marker: RestoreRecord) -> None:
    """Of pairs that were checked; None: etcd has them already. The term ends with it, however it ends. Raises
    CurveError."""
    state = core.state
    core.restoring = str(interrupted())
    store = await state.surrender(interrupted())
    try:
        if pairs is not None:
            wanted = {**pairs, **{record.key: encode(record) for record in _kept(core, pairs, cluster)}}
            wanted.pop(marker.key, None)
            first = {marker.key: encode(replace(marker, loading=True)), cluster.key: wanted.pop(cluster.key)}
            await store.commit(first, ())
            present = {key: value async for key, value in store.load(PREFIX) if key not in first}
            surplus = [key for key in present if key not in wanted]
            for start in range(0, len(surplus), MAX_CHANGES):
                await store.commit({}, surplus[start : start + MAX_CHANGES])
            changed = [(key, value) for key, value in wanted.items() if present.get(key) != value]
            for start in range(0, len(changed), MAX_CHANGES):
                await store.commit(dict(changed[start : start + MAX_CHANGES]), ())
        await store.commit({marker.key: encode(marker)}, ())
    finally:
        state.abandon(Unavailable("other metadata were loaded into etcd"))


def _kept(core: Core, pairs: Mapping[str, bytes], cluster: ClusterRecord) -> list[Record]:
    """What never goes back, where etcd still knows it."""
    tables = core.tables
    if tables.cluster is None or tables.cluster.cluster_id != cluster.cluster_id:
        return []
    kept: list[Record] = []
    for name, reserved in tables.counters.items():
        counter = Counter(name=name, reserved=reserved)
        old = decode(counter.key, pairs[counter.key]) if counter.key in pairs else None
        if not isinstance(old, Counter) or old.reserved < reserved:
            kept.append(counter)
    return [*kept, LevelRecord(level=LEVEL)] if tables.level == LEVEL else kept
