"""Choose the figures that show how full each pool is. They are never added up, because a PVC can use only one pool."""

from collections.abc import Iterable

from msgspec import Struct

from curve_storage.diagnosis.model import BLOCK, Pool
from curve_storage.model.pool_names import split_pool_name


class PoolUsage(Struct, kw_only=True):
    """The space of a pool of volumes. A local pool is represented by its fullest node, which `note` names."""

    name: str
    pool: Pool
    note: str = ""


def list_pool_usage(pools: Iterable[Pool]) -> list[PoolUsage]:
    """Return the space of each pool of volumes, with the replicated pools first."""
    groups: dict[str, list[Pool]] = {}
    for pool in pools:
        if pool.kind == BLOCK:
            groups.setdefault(split_pool_name(pool.name)[0], []).append(pool)
    return sorted((_summarize(name, group) for name, group in groups.items()), key=lambda each: bool(each.note))


def _summarize(name: str, group: list[Pool]) -> PoolUsage:
    known = [each for each in group if each.used is not None]
    fullest = max(known or group, key=lambda each: (each.used or 0) / (each.capacity + each.offline or 1))
    node = split_pool_name(fullest.name)[1]
    note = f"on node {node}" if node else ""
    if len(known) > 1:
        note += f", the fullest of {len(known)}"
    if known and len(known) < len(group):
        note += f"; unknown on {len(group) - len(known)} more"
    return PoolUsage(name=name, pool=fullest, note=note)
