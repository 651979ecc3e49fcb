"""Recreate the records of pools and copysets that were created after the backup, from their leaders' reports."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CopysetRecord, PoolRecord, Record
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.reports import Monitor


def unrecorded(tables: Tables, monitor: Monitor) -> list[CopysetKey]:
    """Return the copysets that chunkservers hold but that have no record."""
    held = (key for key, holders in monitor.holders.items() if holders and key[0] not in tables.deleted_pools)
    return sorted(key for key in held if key not in tables.copysets)


def found(tables: Tables, monitor: Monitor) -> list[Record]:
    """Return records for the unrecorded copysets that have a leader, each pool before its copysets."""
    by_pool: dict[int, list[CopysetRecord]] = {}
    for key in unrecorded(tables, monitor):
        if (report := monitor.leaders.get(key)) is not None:
            members = tuple(sorted(report.voters))
            copyset = CopysetRecord(pool=key[0], id=key[1], members=members, epoch=report.epoch, established=True)
            by_pool.setdefault(key[0], []).append(copyset)
    records: list[Record] = []
    for number, copysets in by_pool.items():
        pool = tables.pools.get(number)
        if pool is None:
            pool = _pool(tables, number, copysets, monitor.leaders[number, copysets[0].id].leader)
            records.append(restore_findings.pool_found(number, pool.name))
        count = len(tables.pool_copysets.get(number, ())) + len(copysets)
        whole = pool.complete or count >= pool.copysets
        records += [replace(pool, copysets=max(pool.copysets, count), complete=whole), *copysets]
    return records


def _pool(tables: Tables, number: int, copysets: list[CopysetRecord], member: int) -> PoolRecord:
    one, known = tables.chunkservers[member], tables.chunkservers
    replicas = Counter(len(each.members) for each in copysets).most_common(1)[0][0]
    zones = max(len({known[m].zone if m in known else m for m in each.members}) for each in copysets)
    return PoolRecord(
        id=number, name=f"found-{number}", physical_pool=one.physical_pool, poolset=one.poolset, replicas=replicas,
        copysets=0, scatter_width=0, zones=min(zones, replicas), kind=one.kind,
    )  # fmt: skip
