"""Apply a recovery point from the backup target to the standby's volumes, continuing where an earlier attempt stopped.

A *point* is a snapshot of all volumes at one instant. An *offer* describes the other site's upload of the changes since
the *base*, a point that both sites have. A volume that is not in the base comes as a *full copy*. A volume's UID
identifies it at both sites, and its *member* is its entry in this site's record.

The changes of each volume travel as a chain of objects. Each is named after the offset at which it starts, and says
where the next one does. The receiver *marks* each volume at the MDS with what it contains: nothing (`Empty`), a point
(`AtPoint`), or an offer's changes up to some offset. A later attempt continues from that mark.

*Lost* ranges are those that the primary site could not read from any replica. The record lists them for each volume.

From `Transfer` come `_local`, the replication's record, volumes and points at this site, and `_bucket`, the objects in
the backup target. An object is handled while holding a *slot*, which limits the memory that all replications use.
"""

import secrets

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, CurveError, NotFound
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.model.standby_content import AtPoint, Empty
from curve_storage.snapshotclone.replication import blocks, format, holding, membership, reverting
from curve_storage.snapshotclone.replication.format import Changes, Damage, Offer, OfferedVolume
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.transfer import Transfer
from curve_storage.snapshotclone.replication.volumes import Point
from curve_storage.snapshotclone.store.repository import UNREADABLE

OBJECTS_PER_MARK = 64
"""A standby records its progress after this many objects, so a crash repeats no more than these."""


class Receiver(Transfer):
    """One attempt to download and apply a recovery point."""

    damage: Damage | None = None
    """The object because of which `receive` has failed, if any."""

    async def receive(self, offer: Offer) -> None:
        """Apply a recovery point that the other site has uploaded to the standby volumes, and snapshot them."""
        local = self._local
        uids = [each.uid for each in offer.volumes]
        base = local.points[offer.base] if offer.base else None
        if not uids or not all(each.is_full or (base and each.uid in base.snapshots) for each in offer.volumes):
            raise Corruption(
                "the changes from the other site do not match the volumes of the recovery point that they are based on",
                todo="Check who can write to the store",
            )
        # A volume's `key` is the user's name for it.
        self.full_keys = [each.key for each in offer.volumes if each.is_full]
        # Volumes that are no longer offered leave the replication. Those of this site's newest point stay until the new
        # one is complete, because a failover needs them.
        needed_for_failover = local.points[max(local.points)].snapshots if local.points else {}
        await membership.retire_others(local, [*uids, *needed_for_failover])
        # Create the volumes that are missing at this site, and extend those that are too small.
        members = [await membership.provide(local, each) for each in offer.volumes]
        await gather_or_cancel(
            self._receive_volume(offer, offered, member, None if offered.is_full else base)
            for offered, member in zip(offer.volumes, members, strict=True)
        )
        description = offer.description or local.record.description
        await local.save(replace(local.record, description=description).with_members(*members))
        # The other site's clock may be ahead, which must not give the point a negative age.
        taken_ms = min(offer.taken_ms, int(local.context.clock.wall() * 1000))
        # The MDS takes the snapshots only if all volumes are still marked with this point.
        await local.take_point(offer.point, taken_ms, members, check_marks=True)
        # Now the volumes that the primary no longer sends can leave the replication.
        await membership.retire_others(local, uids)

    async def _receive_volume(self, offer: Offer, offered: OfferedVolume, member: Member, base: Point | None) -> None:
        """Bring one standby volume to the offered point. `base` is the point that the changes apply to, if any."""
        local = self._local
        if local.content(member) == AtPoint(offer.point):
            return
        # Normally the volume is first reverted to the base, or emptied if there is none. The exception is a full copy
        # with data that goes to a volume with old data. Emptying that volume would free nothing, because its last point
        # keeps the data, so `_receive_objects` overwrites or discards the old data as the copy advances.
        is_replacing = offered.is_full and offered.has_changes and local.content(member) != Empty()
        # An earlier attempt that has made progress has prepared the volume already.
        if (offset := holding.find_progress(local, member, offer.id)) is None:
            if not is_replacing:
                async with self._bucket.store.hold_slot(self._state):
                    await reverting.revert(local, member, base)
            # The volume starts with the lost ranges of the base.
            await self._record_lost(member, LostRanges.parse(base.label.lost.get(member.uid, "") if base else ""))
            offset = 0
        while offered.has_changes and offset < offered.size:
            offset = await self._receive_objects(offer, offered, member, offset, is_replacing=is_replacing)
        await holding.mark(local, member, AtPoint(offer.point))

    async def _receive_objects(
        self, offer: Offer, offered: OfferedVolume, member: Member, start: int, *, is_replacing: bool
    ) -> int:
        """Mark the volume with the offset `start`, apply up to OBJECTS_PER_MARK objects, and return the next offset."""
        offset = start
        async with holding.open_for_writing(self._local, member, holding.make_receiving(offer.id, start)) as volume:
            for _ in range(OBJECTS_PER_MARK):
                async with self._bucket.store.hold_slot(self._state):
                    try:
                        changes = await self._download(offer, offered, offset)
                    except CurveError:
                        # Record the progress so far. Otherwise a store that fails more often than once in
                        # OBJECTS_PER_MARK objects would prevent all progress.
                        if offset > start:
                            await holding.mark(self._local, member, holding.make_receiving(offer.id, offset))
                        raise
                    size = sum(len(each.data) for each in changes.extents)
                    # Count the bytes towards the rate limit, which delays the next slots.
                    self._bucket.store.charge(size)
                    await blocks.write(volume, changes.extents)
                    # The ranges that were just written are no longer lost, but the object may report new ones.
                    earlier = LostRanges.parse(self._local.record.received_lost.get(member.uid, ""))
                    still_lost = earlier.without(
                        range(each.offset, each.offset + each.length) for each in changes.extents
                    )
                    await self._record_lost(member, still_lost | LostRanges.parse(changes.lost))
                    if is_replacing:
                        # Discard the old data wherever the full copy has none, even beyond the offered size.
                        end = volume.size if changes.end == offered.size else changes.end
                        await blocks.write(volume, blocks.find_gaps(changes.extents, offset, end))
                    offset = changes.end
                    # Free the object's data before the slot is released, or the memory limit would not hold.
                    del changes
                self.done_bytes += size
                self._on_progress()
                if offset == offered.size:
                    break
        return offset

    async def _record_lost(self, member: Member, lost: LostRanges) -> None:
        """Store which blocks a volume lacks. This must precede the mark of its progress."""
        local = self._local
        # The volumes are received concurrently, but share the record.
        async with local.context.lock(f"lost blocks of {local.name}"):
            updated = local.record.received_lost | {member.uid: str(lost)}
            await local.save(replace(local.record, received_lost={uid: text for uid, text in updated.items() if text}))

    async def _download(self, offer: Offer, offered: OfferedVolume, offset: int) -> Changes:
        """Read and validate the changes that start at `offset`. If they are missing or unreadable, set `damage`."""
        try:
            changes = await self._bucket.read_changes(format.changes_name(offer.id, offered.uid, offset))
            changes.check(offset, offered.size)
        except (NotFound, *UNREADABLE):
            self.damage = Damage(id=secrets.token_hex(8), offer=offer.id, uid=offered.uid, offset=offset)
            raise
        return changes
