"""Decide what a restore of the metadata may conclude although disks are lost. This module performs no I/O.

A restore waits for every disk that matters, until it answers or is declared lost (see `mds.rescue`). A lost disk never
returns, so the inventory is final, but it may lack data in two ways:

- The survivor of a rescued copyset has missed changes. The rescue repairs and reports the volumes.
- A copyset has no survivor, and may have had chunks that the backup lacks. Its pool then has a *gap*. The restore
  places the chunks that it does not find in a lost copyset, so that they are reported and accepted like all lost data
  (see `topology.lost_copysets`). A segment of which it finds no chunk leaves only the finding `data_missing`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from curve_storage.mds.state.tables import CopysetKey, Tables

UNKNOWN_COPYSET = 0
"""The ID that stands for the copysets of a pool that were both added and lost after the backup. No real one has it."""


@dataclass(frozen=True, slots=True)
class Losses:
    """What the inventory may lack.

    Attributes:
        trusts_absence: What no copyset reports does not exist. Otherwise, nothing is freed or deleted for that reason.
        gaps: For each pool with a gap, by ID, the lost copyset that gets the chunks that are not found.
    """

    trusts_absence: bool = True
    gaps: Mapping[int, CopysetKey] = field(default_factory=dict)


def assess(tables: Tables, silent_pools: Iterable[int]) -> Losses:
    """Return what the inventory may lack. In `silent_pools`, lost disks could have held a whole unknown copyset."""
    gaps = {pool: (pool, UNKNOWN_COPYSET) for pool in silent_pools if pool in tables.pools}
    gaps |= {key[0]: key for key, lost in sorted(tables.lost_copysets.items()) if lost.has_unknown_contents}
    # Any past loss counts, because even an accepted rescue does not bring back what its survivor has missed.
    has_lost = tables.lost or tables.lost_copysets or tables.rescuing or tables.rescued_volumes
    return Losses(trusts_absence=not has_lost, gaps=gaps)
