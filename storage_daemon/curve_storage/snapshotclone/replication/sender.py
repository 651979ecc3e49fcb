"""Upload a recovery point to the backup target (the *store*), continuing where an earlier attempt has stopped.

A *point* is a snapshot of all volumes at one instant. The sender uploads its changes since the *base*, a point that
both sites have, and describes them in an *offer*. A volume that is not in the base is sent as a *full copy*. A volume's
UID identifies it at both sites, and its *key* is the name by which the user knows it.

The changes of each volume travel as a chain of objects. Each is named after the offset at which it starts, and says
where the next one does. If the receiver reports one as damaged, the sender *repairs* the offer by uploading it again.
"""

from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.model import volume_properties
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.snapshotclone.replication import blocks, format
from curve_storage.snapshotclone.replication.actions import Send
from curve_storage.snapshotclone.replication.format import Offer, OfferedVolume
from curve_storage.snapshotclone.replication.transfer import Transfer
from curve_storage.snapshotclone.replication.volumes import Point


@dataclass(frozen=True, kw_only=True)
class _VolumeUpload:
    """What to upload of one volume.

    Attributes:
        base_sn: The number of the snapshot to compare with, or 0 for a full copy.
        start: The offset at which to begin.
        reusable: The sizes of the objects in the store that need not be uploaded again, by name.
    """

    offer_id: str
    uid: str
    snapshot: Snapshot
    base_sn: int
    start: int = 0
    reusable: Mapping[str, int]

    def for_repair(self, offset: int, *, was_repaired: bool) -> _VolumeUpload:
        """Return the upload that replaces the damaged object at `offset`. The receiver has read all before it."""
        if was_repaired:
            # Repeated damage suggests a cause that affects all objects, such as a retired encryption key.
            return replace(self, start=offset, reusable={})
        damaged = format.changes_name(self.offer_id, self.uid, offset)
        intact = {name: size for name, size in self.reusable.items() if name != damaged}
        return replace(self, start=offset, reusable=intact)


class Sender(Transfer):
    """One attempt to upload a recovery point for the other site."""

    _uploaded_bytes = 0

    async def send(self, order: Send, *, was_repaired: bool) -> Offer:
        """Upload the objects that the store lacks or that are damaged, and return the offer that describes them.

        `was_repaired` means that the receiver has reported damage in this offer before.
        """
        local = self._local
        damage = order.damage
        offer_id = format.derive_id(order.point, order.base)
        point = local.points[order.point]
        base = local.points[order.base] if order.base else None
        # The list of uploaded objects is cached. After a report of damage, it may name objects that are gone.
        if damage:
            self._bucket.forget_listing()
        # Delete the uploads of other offers. The result has the sizes of this offer's objects, by name.
        stored = dict(await self._bucket.keep_only(offer_id))

        async def send_volume(uid: str, snapshot: Snapshot) -> OfferedVolume:
            base_sn = _find_base_sn(base, uid, snapshot)
            upload = _VolumeUpload(offer_id=offer_id, uid=uid, snapshot=snapshot, base_sn=base_sn, reusable=stored)
            # The report comes from the other site. No object starts at or beyond the end of the volume.
            if damage and damage.uid == uid and damage.offset < snapshot.size:
                upload = upload.for_repair(damage.offset, was_repaired=was_repaired)
            return await self._send_volume(upload, key=point.get_key(snapshot))

        volumes = await gather_or_cancel(send_volume(uid, snapshot) for uid, snapshot in point.snapshots.items())
        return Offer(
            point=order.point,
            base=order.base,
            taken_ms=point.label.taken_ms,
            changed_bytes=self.done_bytes,
            uploaded_bytes=self._uploaded_bytes,
            description=local.record.description,
            volumes=tuple(volumes),
            repaired=damage.id if damage else None,
        )

    async def _send_volume(self, upload: _VolumeUpload, *, key: str) -> OfferedVolume:
        snapshot = upload.snapshot
        # The volume may have left the replication since the point was taken.
        member = self._local.record.active.get(upload.uid)
        is_full = not upload.base_sn
        if is_full:
            self.full_keys.append(key)
        # A point that has left the volume out has the same snapshot as its base.
        has_changes = upload.base_sn != snapshot.sn and await self._upload_changes(upload)
        return OfferedVolume(
            uid=upload.uid,
            key=key,
            description=member.description if member else "",
            size=snapshot.size,
            pool=snapshot.pool,
            encrypted=snapshot.encrypted,
            properties=volume_properties.from_reply(snapshot.properties),
            is_full=is_full,
            has_changes=has_changes,
        )

    async def _upload_changes(self, upload: _VolumeUpload) -> bool:
        """Upload a volume's changes, several objects at a time, and return whether it has any."""
        window: list[blocks.Batch] = []
        async with (
            await self._local.open_snapshot(upload.snapshot) as reader,
            aclosing(reader.chunks(upload.base_sn, upload.start)) as changes,
        ):
            # A batch is the content of one object. It ends when it is full, or else at the end of the volume.
            async for batch in blocks.divide(reader, changes, upload.start):
                is_volume_unchanged = batch.start == 0 and not batch.written and not batch.discarded
                if is_volume_unchanged:
                    return False
                window.append(batch)
                if len(window) == self._local.context.config.parallel_chunks or batch.end == upload.snapshot.size:
                    await gather_or_cancel(self._upload_batch(upload, reader, each) for each in window)
                    window.clear()
        return True

    async def _upload_batch(self, upload: _VolumeUpload, reader: SnapshotReader, batch: blocks.Batch) -> None:
        name = format.changes_name(upload.offer_id, upload.uid, batch.start)
        if not (size := upload.reusable.get(name)):
            # All replications share the slots, which limit the memory in use, and a rate limit.
            async with self._bucket.store.hold_slot(self._state):
                # Count these bytes towards the rate limit, which delays later transfers.
                self._bucket.store.charge(batch.size)
                size = await self._bucket.write_changes(name, await blocks.read(reader, batch))
            self._on_progress()
        self._uploaded_bytes += size
        self.done_bytes += batch.size


def _find_base_sn(base: Point | None, uid: str, snapshot: Snapshot) -> int:
    """Return the number of the volume's snapshot in the base, or 0 if it must be sent as a full copy."""
    earlier = base.snapshots.get(uid) if base else None
    # A volume that has been created again keeps its UID, but cannot be compared with snapshots of its predecessor.
    return earlier.sn if earlier is not None and earlier.volume_id == snapshot.volume_id else 0
