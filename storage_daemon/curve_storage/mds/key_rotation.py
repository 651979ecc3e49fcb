"""Wrap all data keys again when another master key becomes active. No data and no client is involved.

A restore of the metadata prefers a volume's facts to the backup, so the old master key is needed until they are
replaced too. Each step can be repeated by the next leader:

1. Commit the new record, with the old master key as `WrappedKey.previous`.
2. Record the facts.
3. Commit the record without `previous`. Only then can another rotation begin.

For a file system, partition 0 has the copy. The MDS never modifies a partition, so the maintenance worker carries out
step 2 and reports it; see `fs.admin.lifecycle.store_key_record`.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.filesystems.registry import FilesystemRegistry
from curve_storage.mds.master_keys import encrypted_volumes
from curve_storage.mds.volumes.facts import FactRecorder

INTERVAL_SECONDS = 2.0
_TIMEOUT_SECONDS = 1.0
_CONCURRENT_VOLUMES = 8
_VOLUMES_PER_RUN = 200


class KeyRotation:
    """Moves the data keys to the active master key in the background."""

    def __init__(self, context: MdsContext, facts: FactRecorder, filesystems: FilesystemRegistry) -> None:
        self._context = context
        self._facts = facts
        self._filesystems = filesystems

    async def run_once(self) -> None:
        """Advance the rotation of the file systems and of some volumes."""
        context, keys = self._context, self._context.master_keys
        for record in list(context.tables.filesystems.values()):
            if record.data_key is not None and keys.is_outdated(record.data_key):
                await self._filesystems.rewrap_data_key(record.id)
        due = [entry.id for entry, key in encrypted_volumes(context.tables) if key.previous or keys.is_outdated(key)]
        # A random order keeps the volumes that fail from holding up the others.
        async for volumes in batches(context.rng.sample(due, min(len(due), _VOLUMES_PER_RUN)), _CONCURRENT_VOLUMES):
            await gather_all([self._rotate_volume(volume) for volume in volumes])

    async def _rotate_volume(self, volume: int) -> None:
        context, keys, entries = self._context, self._context.master_keys, self._context.tables.entries
        async with context.locks.hold(volume):
            if (entry := entries.get(volume)) is None or (key := entry.data_key) is None:
                return
            if not key.previous and keys.is_outdated(key):
                key = keys.rewrap(key, context.tables.path(entry))
                await context.state.commit(replace(entry, data_key=key))
        # `curve status` reports the copysets that do not answer, and the next run tries again.
        with suppress(Unavailable):
            await self._facts.record(volume, _TIMEOUT_SECONDS)
            async with context.locks.hold(volume):
                if key.previous and (entry := entries.get(volume)) is not None:
                    await context.state.commit(replace(entry, data_key=replace(key, previous="")))
                    context.on_event("data_key_rewrapped", {"volume": volume, "master_key": key.master})
