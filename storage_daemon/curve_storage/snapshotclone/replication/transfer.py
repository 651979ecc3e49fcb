"""Send a point to the backup store, and receive one from it. Both continue where an earlier attempt has stopped.

A *point* is a snapshot of all volumes at one instant (see `decide`). The sender uploads its changes since the *base*, a
point that both sites have, and then describes them in an *offer*. A volume that is not in the base is sent as a *full
copy*. Volumes are identified by UIDs, which are the same at both sites. A volume's *key* is the name by which the user
knows it, and its *member* is its entry in this site's record of the replication.

The changes of each volume travel as a chain of `Changes` objects. Each object is named after the offset at which it
starts, and says where the next one does. If the receiver finds one damaged, it reports that in its state, and the
sender uploads it again.

The receiver *marks* each volume at the MDS with what it contains: nothing (`Empty`), a point (`AtPoint`), or an offer's
changes up to some offset. A later attempt continues from that mark.

Each object is handled while holding a *slot*. All replications share the slots, which limit the memory in use.

A standby volume that is *retired* leaves the replication: it becomes an ordinary volume, or is deleted if it is empty.
To *revert* a volume is to rewrite its blocks until it equals a point, or to empty it if no point is given.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from contextlib import aclosing

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import Corruption, CurveError, FailedPrecondition, NotFound
from curve_storage.model import volume_properties
from curve_storage.model.standby_content import AtPoint, Empty
from curve_storage.proto.snapshots_pb2 import Snapshot
from curve_storage.snapshotclone.replication import blocks, format
from curve_storage.snapshotclone.replication.bucket import Bucket
from curve_storage.snapshotclone.replication.decide import Send
from curve_storage.snapshotclone.replication.format import Changes, Damage, Offer, OfferedVolume
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.volumes import LocalVolumes, Point, make_receiving
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.slots import TransferState
from curve_storage.snapshotclone.store.repository import UNREADABLE

OBJECTS_PER_MARK = 64
"""A standby records its progress after this many objects, so a crash repeats no more than these."""


def check_keyring(context: TermContext, path: str) -> None:
    """Raise FailedPrecondition if the encrypted volume at `path` would reach the store as plaintext."""
    if not context.repository.sealer.active_key:
        raise FailedPrecondition(
            "cannot replicate an encrypted volume: the snapshotclone service has no keyring to encrypt its changes",
            where=path,
            todo="Set `encryption_keys` in the service's configuration at both sites, and restart it",
        )


class Transfer:
    """One attempt to upload a recovery point for the other site, or to download and apply one.

    It calls `on_progress` after each object.

    Attributes:
        done_bytes: The changed data that it has handled, before compression.
        full_keys: The keys of the volumes that it copies in full.
        damage: The object because of which `receive` has failed, if any.
    """

    def __init__(
        self, local: LocalVolumes, bucket: Bucket, state: TransferState, on_progress: Callable[[], None]
    ) -> None:
        self._local = local
        self._bucket = bucket
        self._state = state
        self._on_progress = on_progress
        self._uploaded_bytes = 0
        self.done_bytes = 0
        self.full_keys: list[str] = []
        self.damage: Damage | None = None

    # ---- Sending

    async def send(self, order: Send, *, was_repaired: bool) -> Offer:
        """Upload the changed blocks of a recovery point, and return the offer that describes them to the other site.

        Only objects that the store lacks are uploaded, and the one that the receiver has reported as damaged, if any.
        `was_repaired` means that this offer has had such a report before. All later objects of the damaged volume are
        then replaced too, because a cause such as a retired encryption key affects them all.
        """
        local = self._local
        damage = order.damage
        offer_id = format.derive_id(order.point, order.base)
        point = local.points[order.point]
        bases = local.points[order.base].snapshots if order.base else {}
        # The list of uploaded objects is cached. After a report of damage, it may name objects that are gone.
        if damage:
            self._bucket.forget_listing()
        # Delete the uploads of other offers. The result has the sizes of this offer's objects, by name.
        stored = dict(await self._bucket.keep_only(offer_id))

        async def send_volume(uid: str, snapshot: Snapshot) -> OfferedVolume:
            if snapshot.encrypted:
                check_keyring(local.context, snapshot.volume_path)
            # The label of a point's snapshots records the UID and the key that each volume had at the time.
            _, key = point.label.volumes[snapshot.volume_id]
            member = local.record.active.get(uid)
            # `base_sn` is the number of the snapshot to compare with, or 0 for a full copy. Snapshots can be compared
            # only within one local volume. The UID may have had another in the base, if its member has left and been
            # created again since.
            base_sn = bases[uid].sn if uid in bases and bases[uid].volume_id == snapshot.volume_id else 0
            if not base_sn:
                self.full_keys.append(key)
            # There are three cases. A repair starts at the damaged object, because the receiver has read all before it.
            #
            #     case             start            uploaded
            #     no damage here   None             the objects that the store lacks
            #     first repair     damaged object   that object, and the later ones that the store lacks
            #     further repair   damaged object   that object, and all later ones
            start = damage.offset if damage and damage.uid == uid and damage.offset < snapshot.size else None
            if start is not None:
                stored.pop(format.changes_name(offer_id, uid, start), None)
            intact = {} if was_repaired and start is not None else stored
            return OfferedVolume(
                uid=uid,
                key=key,
                description=member.description if member else "",
                size=snapshot.size,
                pool=snapshot.pool,
                encrypted=snapshot.encrypted,
                properties=volume_properties.from_reply(snapshot.properties),
                is_full=not base_sn,
                has_changes=await self._upload(offer_id, uid, snapshot, base_sn, start or 0, intact),
            )

        volumes = await gather_or_cancel(send_volume(*each) for each in point.snapshots.items())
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

    async def _upload(
        self, offer_id: str, uid: str, snapshot: Snapshot, base_sn: int, start: int, stored: Mapping[str, int]
    ) -> bool:
        """Upload a volume's changes from offset `start` on, except those `stored`, and return whether it has any."""

        async def upload(batch: blocks.Batch) -> None:
            name = format.changes_name(offer_id, uid, batch.start)
            if not (size := stored.get(name)):
                async with self._bucket.store.hold_slot(self._state):
                    # This counts the bytes towards the rate limit, which delays later transfers.
                    self._bucket.store.charge(batch.size)
                    size = await self._bucket.write_changes(name, Changes(batch.end, await blocks.read(reader, batch)))
                self._on_progress()
            self._uploaded_bytes += size
            self.done_bytes += batch.size

        window: list[blocks.Batch] = []
        async with (
            await self._local.open_snapshot(snapshot) as reader,
            aclosing(reader.chunks(base_sn, start)) as changes,
        ):
            async for batch in blocks.divide(reader, changes, start):
                # A batch extends to the end of the volume unless it fills up. An empty one at offset 0 therefore covers
                # the whole volume, and nothing has changed.
                if not (batch.start or batch.written or batch.discarded):
                    return False
                window.append(batch)
                if len(window) == self._local.context.config.parallel_chunks or batch.end == snapshot.size:
                    await gather_or_cancel(map(upload, window))
                    window.clear()
        return True

    # ---- Receiving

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
        self.full_keys = [each.key for each in offer.volumes if each.is_full]
        # The volumes of this site's newest point stay until the new one is complete, because a failover needs them.
        await local.retire_others([*uids, *(local.points[max(local.points)].snapshots if local.points else ())])
        # Create the volumes that are missing at this site, and extend those that are too small.
        members = [await local.provide(each) for each in offer.volumes]
        await gather_or_cancel(
            self._receive_volume(offer, offered, member, None if offered.is_full else base)
            for offered, member in zip(offer.volumes, members, strict=True)
        )
        description = offer.description or local.record.description
        await local.save(replace(local.record, description=description).with_members(*members))
        # The other site's clock may be ahead, which must not give the point a negative age.
        taken_ms = min(offer.taken_ms, int(local.context.clock.wall() * 1000))
        # `is_held` says that the volumes are attached to the replication, and so have marks. The MDS then takes the
        # snapshots only if all marks still name this point.
        await local.take_point(offer.point, taken_ms, members, is_held=True)
        # Now the volumes that the primary no longer sends can leave the replication.
        await local.retire_others(uids)

    async def _receive_volume(self, offer: Offer, offered: OfferedVolume, member: Member, base: Point | None) -> None:
        """Bring one standby volume to the offered point. `base` is the point that the changes apply to, if any."""
        local = self._local
        if local.content(member) == AtPoint(offer.point):
            return
        # There are three ways to apply an offer:
        #
        #     changes since a base        Revert the volume to `base`, and write the changes.
        #     full copy over old data     Overwrite the old data as the copy advances (`is_replacing`).
        #     full copy, if the copy or   Empty the volume, by reverting it to a `base` of None, and write the copy.
        #     the volume is empty
        #
        # Old data is not emptied first because a failover in mid-copy reverts the volume to its last point. It would
        # have to write all of that point again, for which there may be neither time nor room.
        is_replacing = offered.is_full and offered.has_changes and local.content(member) != Empty()
        # An earlier attempt that has made progress has prepared the volume already.
        if (offset := local.find_progress(member, offer.id)) is None:
            if not is_replacing:
                async with self._bucket.store.hold_slot(self._state):
                    await local.revert(member, base)
            offset = 0
        while offered.has_changes and offset < offered.size:
            # Opening the volume marks it with the offset, so it is opened again after every OBJECTS_PER_MARK objects.
            async with local.open_for_writing(member, make_receiving(offer.id, offset)) as volume:
                for count in range(OBJECTS_PER_MARK):
                    async with self._bucket.store.hold_slot(self._state):
                        try:
                            changes = await self._download(offer, offered, offset)
                        except CurveError:
                            # Record the progress so far. Otherwise a store that fails more often than once in
                            # OBJECTS_PER_MARK objects would prevent all progress.
                            if count:
                                await local.mark(member, make_receiving(offer.id, offset))
                            raise
                        size = sum(len(each.data) for each in changes.extents)
                        self._bucket.store.charge(size)
                        await blocks.write(volume, changes.extents)
                        if is_replacing:
                            # Discard the old data wherever the full copy has none, even beyond the offered size.
                            end = volume.size if changes.end == offered.size else changes.end
                            await blocks.write(volume, blocks.find_gaps(changes.extents, offset, end))
                        offset = changes.end
                        # The data must not outlast the slot, which is what limits the memory.
                        del changes
                    self.done_bytes += size
                    self._on_progress()
                    if offset == offered.size:
                        break
        await local.mark(member, AtPoint(offer.point))

    async def _download(self, offer: Offer, offered: OfferedVolume, offset: int) -> Changes:
        """Read and validate the changes that start at `offset`. If they are missing or unreadable, set `damage`."""
        try:
            changes = await self._bucket.read_changes(format.changes_name(offer.id, offered.uid, offset))
            changes.check(offset, offered.size)
        except (NotFound, *UNREADABLE):
            self.damage = Damage(id=secrets.token_hex(8), offer=offer.id, uid=offered.uid, offset=offset)
            raise
        return changes
