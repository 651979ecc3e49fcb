"""Find the damaged packs of a backup's *parent*, the earlier backup whose packs (objects with data) it shares.

Reading them all would cost as much as a full backup, so a healthy parent is only sampled. Damage rarely affects only
the sample, so any sign of it leads to a closer check. Otherwise an unrestorable backup would be reported as done.

1. Request one byte of one of the oldest packs, and verify a small random sample. If no damage is found or known, stop.
2. Request one byte of all remaining packs, which finds those that are missing or archived.
3. Verify a larger sample. If it has damage too, all packs that have not been verified count as damaged.
"""

import secrets
from collections.abc import Iterable

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Index
from curve_storage.units import MiB

SAMPLE_BYTES = 16 * MiB
"""Each backup verifies packs of its parent until it has read this much."""
MAX_SAMPLED_PACKS = 16
SECOND_SAMPLE_PACKS = 64
"""The packs that are verified after damage has been found. If any of them is damaged too, no others are trusted."""
_PARALLEL_PROBES = 16


async def find_unusable(run: TaskRun, parent: Index, known: set[bytes]) -> set[bytes]:
    """Return the packs whose content the backup must upload again, including those that are `known` to be unusable."""
    unchecked = [pack for pack in parent.packs if pack not in known]
    damaged = await _find_unreadable(run, parent, _choose_oldest(parent, unchecked))
    damaged |= await _verify(run, parent, _take_sample(parent, unchecked, MAX_SAMPLED_PACKS, SAMPLE_BYTES))
    if not damaged and known.isdisjoint(parent.packs):
        return known
    damaged |= await _find_unreadable(run, parent, unchecked)
    unchecked = [pack for pack in unchecked if pack not in damaged]
    if further := await _verify(run, parent, _take_sample(parent, unchecked, SECOND_SAMPLE_PACKS)):
        damaged.update(further, unchecked)
    return known | damaged


def _choose_oldest(parent: Index, packs: list[bytes]) -> list[bytes]:
    """Return the largest pack of the oldest upload attempt, if any. A bucket's lifecycle rule archives it first."""
    rank = {attempt: position for position, attempt in enumerate(parent.keys)}
    data_packs = [pack for pack in packs if pack.startswith(format.DATA_PACK)]
    return sorted(data_packs, key=lambda pack: (rank[format.attempt_of(pack)], -parent.packs[pack]))[:1]


def _take_sample(parent: Index, packs: list[bytes], count: int, size: float = float("inf")) -> list[bytes]:
    """Remove random packs from `packs` until they reach `count` or `size`, and return them."""
    sample: list[bytes] = []
    while packs and len(sample) < count and size > 0:
        sample.append(packs.pop(secrets.randbits(32) % len(packs)))
        size -= parent.packs[sample[-1]]
    return sample


async def _find_unreadable(run: TaskRun, parent: Index, packs: Iterable[bytes]) -> set[bytes]:
    """Request one byte of each pack, and return those that the store does not serve."""
    unreadable = set()
    remaining = iter(packs)

    async def probe() -> None:
        # All workers take their packs from the same iterator.
        for pack in remaining:
            if not await run.with_retries(run.context.repository.probe_pack, parent, pack):
                unreadable.add(pack)

    await gather_or_cancel(probe() for _ in range(_PARALLEL_PROBES))
    return unreadable


async def _verify(run: TaskRun, parent: Index, packs: Iterable[bytes]) -> set[bytes]:
    """Read each pack completely, and return the damaged ones."""

    async def is_intact(pack: bytes) -> bool:
        async with run.within_limits(parent.packs[pack]):
            return await run.context.repository.verify_pack(parent, pack)

    return {pack for pack in packs if not await run.with_retries(is_intact, pack)}
