"""Choose the copysets that keep a copy of a volume's records, and delete that copy from them.

The copy is called the volume's *facts*, and the copysets its *homes*. If etcd loses data, a restore of the metadata
rebuilds the volume from the highest version of its facts that any copyset has. The module `facts` sends each new
version to the copysets that `choose` returns.

A volume has two homes, and gets further ones if neither answers. Its `HomeRecord`, in `tables.homes`, lists every
copyset that may have a version of its facts. `entry` is always the volume's own record.
"""

from collections.abc import Collection

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_all
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.open_pools import OpenPools

COPIES = 2
_MAX_HOMES = 8
"""A volume with this many homes gets no further ones, even if none of them answers."""
_CANDIDATES = 64
"""The maximum number of copysets that are examined when choosing where to store a copy of a volume's records."""


class FactHomes:
    """Manages the homes of all volumes."""

    def __init__(self, context: MdsContext, pools: OpenPools, caller: CopysetCaller) -> None:
        self._context = context
        self._tables = context.tables
        self._pools = pools
        self._caller = caller

    def choose(
        self, entry: EntryRecord, homes: tuple[CopysetKey, ...], silent: Collection[CopysetKey]
    ) -> list[CopysetKey]:
        """Return the copysets to send a volume's facts to, which is none if they must not be sent now.

        `homes` are its homes that have a copyset record, and `silent` those that have just failed to answer.
        """
        usable = [key for key in homes if key not in silent and self._is_available(key)][:COPIES]
        if entry.id in self._tables.homes and restore_findings.may_miss_data(self._tables):
            # The metadata was restored while disks were lost, and no administrator has accepted the loss yet. A lost
            # home may have had newer facts, which a newer backup of the metadata can still bring back. Facts that are
            # sent now would supersede them, so send only if no home is missing.
            return usable if self._are_all_homes_available(entry.id, homes) else []
        needs_new_home = not usable or len(homes) < COPIES
        if needs_new_home and len(homes) < _MAX_HOMES:
            return self._with_new_homes(entry, usable, homes)
        return usable

    def _are_all_homes_available(self, volume: int, homes: tuple[CopysetKey, ...]) -> bool:
        """Return whether every copyset that may have the volume's facts is known and available."""
        recorded = self._tables.homes[volume].copysets
        # A volume normally has `COPIES` homes. If fewer are recorded, the other one may be lost.
        if len(homes) < COPIES:
            return False
        # `homes` leaves out those whose copyset has no record, and which therefore cannot be reached.
        if len(homes) < len(recorded):
            return False
        return all(map(self._is_available, homes))

    def _with_new_homes(
        self, entry: EntryRecord, usable: list[CopysetKey], homes: tuple[CopysetKey, ...]
    ) -> list[CopysetKey]:
        """Return the `usable` homes, filled up to `COPIES` with new ones that share the fewest disks with them."""
        tables = self._tables
        chosen = list(usable)
        keys = list(tables.pool_copysets.get(self._pools.require_pool(entry.pool).id, ()))
        # Only a window of a large pool is examined. In a small one, the volume's ID spreads the homes evenly.
        start = self._context.rng.randrange(len(keys)) if len(keys) > _CANDIDATES else entry.id
        examined = (keys[(start + step) % len(keys)] for step in range(min(len(keys), _CANDIDATES)))
        candidates = [key for key in examined if key not in homes and self._is_available(key)]
        while candidates and len(chosen) < COPIES:
            disks = {member for key in chosen for member in tables.copysets[key].members}
            chosen.append(min(candidates, key=lambda key: len(disks.intersection(tables.copysets[key].members))))
            candidates.remove(chosen[-1])
        return chosen

    def _is_available(self, key: CopysetKey) -> bool:
        """Return whether a copyset can commit.

        Its leader's heartbeat has then been accepted, which includes a check that etcd is not older than what that
        chunkserver has seen. An MDS with outdated metadata must not overwrite newer facts.
        """
        record = self._tables.copysets.get(key)
        # `is_lost_local`: the copyset is in a local pool, and its only replica is lost.
        if record is None or self._context.is_lost_local(key):
            return False
        return self._context.monitor.is_available(record, self._context.clock.monotonic())

    async def delete_facts(self, volume: int, timeout: float) -> bool:
        """Delete a volume's facts from the homes that are available, and return whether no home is left."""
        if (home := self._tables.homes.get(volume)) is None:
            return True
        available = [key for key in home.copysets if self._is_available(key)]
        # Even with an empty list of chunks, this makes a copyset drop the facts and mark the volume as deleted.
        await gather_all([self._caller.delete(volume, key, [], timeout) for key in available])
        left = tuple(key for key in home.copysets if key in self._tables.copysets and key not in available)
        if not left:
            await self._context.state.commit(delete=[home])
        elif left != home.copysets:
            await self._context.state.commit(replace(home, copysets=left))
        return not left
