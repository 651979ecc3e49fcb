"""Wrap all data keys again when another master key becomes active. No data and no client is involved.

A *data key* encrypts one volume or file system. It is stored *wrapped*: encrypted with a master key of the keyring.

A restore of the metadata may have only one copyset's copy of a volume's key, so the old master key is needed until all
copies are replaced. Each step can be repeated by the next leader:

1. Commit the new record, with the old master key as `WrappedKey.previous`.
2. Record the facts. They include the wrapped key, so they are one of the copies that need the old master key.
3. Send the key record to every copyset with a chunk of the volume. Later segments get the new record anyway.
4. Commit the record without `previous`, which shows that no copy needs the old master key any more. Only then can
   another rotation begin.

For a file system, partition 0 has the copy. The MDS never modifies a partition, so the maintenance worker carries out
step 3 and reports it; see `fs.admin.lifecycle.store_key_record`.

A *key record* is the wrapped data key in the form that the copysets store (`state.key_records`). The *facts* are the
copy of the volume's records that two of them keep (`volumes.facts`). A restore uses the newest key that it finds in
either, so a crash between steps 2 and 3 is harmless.
"""

from collections import defaultdict
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.filesystems.registry import FilesystemRegistry
from curve_storage.mds.master_keys import encrypted_volumes
from curve_storage.mds.state import key_records
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.wire.inventory import KeyRecordsRequest
from curve_storage.wire.messages import MessageType, group_id

INTERVAL_SECONDS = 2.0
_TIMEOUT_SECONDS = 1.0
_CONCURRENCY = 8
_VOLUMES_PER_RUN = 200


class KeyRotation:
    """Re-encrypts the data keys of volumes and file systems in the background when a new master key becomes active."""

    def __init__(
        self, context: MdsContext, caller: CopysetCaller, facts: FactRecorder, filesystems: FilesystemRegistry
    ) -> None:
        self._context = context
        self._caller = caller
        self._facts = facts
        self._filesystems = filesystems

    async def run_once(self) -> None:
        """Re-encrypt the data keys that still use an old master key, for all file systems and a batch of volumes."""
        context = self._context
        tables = self._context.tables
        keys = self._context.master_keys
        await self.record_active_key()
        for record in list(tables.filesystems.values()):
            if record.data_key is not None and keys.needs_rewrap(tables, record.data_key):
                await self._filesystems.rewrap_data_key(record.id)
        due = [entry.id for entry, key in encrypted_volumes(tables) if key.previous or keys.needs_rewrap(tables, key)]
        # A random order keeps the volumes that fail from holding up the others.
        chosen = context.rng.sample(due, min(len(due), _VOLUMES_PER_RUN))
        rewrapped: list[EntryRecord] = []
        async for volumes in batches(chosen, _CONCURRENCY):
            rewrapped += filter(None, await gather_all([self._rewrap(volume) for volume in volumes]))
        async for entries in batches(await self._replace_copies(rewrapped), _CONCURRENCY):
            await gather_all([self._finish(entry) for entry in entries])

    async def record_active_key(self) -> None:
        """Store which master key is active, so that a leader with an outdated keyring encrypts nothing new.

        No data key is wrapped again before this is stored.
        """
        await self._context.master_keys.record_activation(self._context.state)

    async def _rewrap(self, volume: int) -> EntryRecord | None:
        """Carry out the first two steps, and return the volume if the third is due."""
        context = self._context
        keys = self._context.master_keys
        async with context.locks.hold(volume):
            if (entry := context.tables.entries.get(volume)) is None or (key := entry.data_key) is None:
                return None
            if keys.needs_rewrap(context.tables, key) and (new := keys.rewrap(key, context.tables.path(entry))):
                # The version must also exceed those that a restore of etcd has forgotten.
                entry = replace(entry, data_key=new, key_version=context.next_version(entry.key_version))
                await context.state.commit(entry)
            # With `previous`, step 1 was done earlier, and the rotation resumes at step 2.
            elif not key.previous:
                return None
        # `curve status` reports the copysets that do not answer, and the next run tries again.
        with suppress(Unavailable):
            await self._facts.record(volume, _TIMEOUT_SECONDS)
            return entry
        return None

    async def _replace_copies(self, entries: list[EntryRecord]) -> list[EntryRecord]:
        """Send the key records of volumes to their copysets, and return the volumes of which all have stored it.

        A large volume has chunks in most copysets, so each copyset gets one request for all volumes.
        """
        context = self._context
        tables = self._context.tables
        now = context.clock.monotonic()
        available = {key for key, each in tables.copysets.items() if context.monitor.is_available(each, now)}
        records: defaultdict[CopysetKey, dict[int, bytes]] = defaultdict(dict)
        unfinished: set[int] = set()
        async for entry in cooperatively(entries, per_step=5):
            # These are all copysets with a segment of the volume or of one of its snapshots.
            copysets = [key for key in tables.copysets_with_layers(entry.id) if key not in tables.lost_copysets]
            record = key_records.encode(entry)
            # Send nothing for a volume while one of its copysets is down. It could not finish, so every run would
            # repeat the requests to the others.
            if not available.issuperset(copysets):
                unfinished.add(entry.id)
                continue
            for key in copysets:
                records[key][entry.id] = record
        # The senders share this iterator, so each copyset is taken by one of them.
        remaining = iter(records)

        async def send() -> None:
            for key in remaining:
                request = msgspec.msgpack.encode(KeyRecordsRequest(group_id(*key), records[key]))
                try:
                    await self._caller.request(key, MessageType.KEY_RECORDS, request, _TIMEOUT_SECONDS)
                except CurveError:
                    unfinished.update(records[key])

        await gather_all([send() for _ in range(_CONCURRENCY)])
        return [entry for entry in entries if entry.id not in unfinished]

    async def _finish(self, sent: EntryRecord) -> None:
        """Carry out the fourth step, unless the volume's key has changed since `sent` was sent to the copysets."""
        context = self._context
        async with context.locks.hold(sent.id):
            entry = context.tables.entries.get(sent.id)
            if entry is not None and (key := entry.data_key) is not None and key == sent.data_key:
                await context.state.commit(replace(entry, data_key=replace(key, previous="")))
                context.on_event("data_key_rewrapped", {"volume": entry.id, "master_key": key.master})
