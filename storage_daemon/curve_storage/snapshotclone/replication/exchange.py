"""Read the other site's state from the backup target (the *store*), and publish this site's state there.

The two sites of a replication communicate in no other way. A *point* is a snapshot of all volumes at one instant. The
sender uploads the changes of a point, and announces them in its state as an *offer*. The receiver *acknowledges* the
offer by listing the point in its own state. The sender then deletes the upload. The other site is the *peer*.

A state also lists the *fingerprints* (hashes) of the site's encryption keys, so that the other site can encrypt with a
key that both have. A key is *retired*, and is never used again, once both sites have it and neither uses it.
"""

from msgspec.structs import replace

from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Corruption, CurveError, NoSpace
from curve_storage.snapshotclone.replication import format, offers
from curve_storage.snapshotclone.replication.bucket import Bucket
from curve_storage.snapshotclone.replication.format import Damage, Offer, State
from curve_storage.snapshotclone.replication.timing import Stopwatch
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.repository import UNREADABLE

_REPUBLISH_SECONDS = 90.0
"""An unchanged state is written again, in case it was damaged or a former leader has replaced it."""
_REPEAT_SECONDS = 20.0
"""The same, while an offer is waiting for its acknowledgement."""
_OUTDATED_SECONDS = 120.0
"""For how long a state of the peer that has gone backwards is refused.

If the store has merely returned an old object, the peer replaces it within `_REPUBLISH_SECONDS`. A state that stays for
longer is therefore true.
"""


class Exchange:
    """What this site has last read from the store and written to it.

    Attributes:
        peer: The other site's state as it was last read, without the keys that this site has retired.
        read_error: Why the latest attempt to read it has failed, in which case `peer` is an earlier state.
        uploaded: This site's last finished upload, even if the published state does not announce it. The runner clears
            it when it begins another upload, or repeats a damaged one.
        damage: The object of the peer's offer that this site could not read, and asks the peer to upload again.
    """

    def __init__(self, context: TermContext, bucket: Bucket) -> None:
        self._context = context
        self._bucket = bucket
        self.peer: State | None = None
        self.read_error: CurveError | None = None
        self.uploaded: Offer | None = None
        self.damage: Damage | None = None
        self._has_recalled_upload = False
        self._published: State | None = None
        # What `_list_keys` returned when the state was last written.
        self._published_keys = self._list_keys()
        self._since_published = Stopwatch(context.clock)
        # This runs while the peer's state is older than one that was read before.
        self._since_outdated: Stopwatch | None = None

    # ---- Reading

    async def try_read_peer(self) -> None:
        """Update `peer`. An error is kept for `check_read`, so that actions that need no store can still run."""
        try:
            await self._recall_upload()
            await self.read_peer()
            self.read_error = None
        except CurveError as error:
            self.read_error = error

    async def _recall_upload(self) -> None:
        """Take over the offer that the previous instance of this service has published, once.

        Making the offer again needs the snapshots, which may be unavailable or may have lost writes in a rescue.
        """
        if not self._has_recalled_upload:
            self.uploaded = await self._bucket.read_own_offer()
            self._has_recalled_upload = True

    async def read_peer(self) -> None:
        """Update `peer`, or raise Corruption for a while if its newest point has become older.

        An outdated state may have no point in common with this site, so acting on it could start a needless full copy.
        """
        state = await self._bucket.read_peer()
        if offers.has_gone_backwards(self.peer, state):
            self._since_outdated = self._since_outdated or Stopwatch.started(self._context.clock)
            if self._since_outdated.seconds < _OUTDATED_SECONDS:
                raise Corruption("the backup target has an outdated state of the other site; waiting for a newer one")
        self._since_outdated = None
        fingerprints, in_use = (state.keys, state.key_in_use) if state and state.key_in_use else ((), "")
        keyring = self._context.repository.sealer.keyring
        # This stores the peer's fingerprints in etcd, and retires the keys that neither site uses any more.
        keys = await self._context.site_keys.learn(self._bucket.name, keyring, fingerprints, in_use)
        self.peer = replace(state, keys=keys.usable) if state else None

    def check_read(self) -> None:
        """Raise `read_error`, if any. No point may be taken, sent or received on the basis of an earlier state."""
        if self.read_error:
            raise self.read_error

    # ---- Publishing

    @property
    def published(self) -> State | None:
        """This site's state in the store, or None if that is unknown or it is time to write it again."""
        if self._list_keys() != self._published_keys:
            return None
        is_offer_pending = self.uploaded or (self.peer and self.peer.offer)
        lifetime = _REPEAT_SECONDS if is_offer_pending else _REPUBLISH_SECONDS
        return self._published if self._since_published.seconds < lifetime else None

    def _list_keys(self) -> tuple[Keyring | None, tuple[str, ...]]:
        """Return this site's keyring and the peer's fingerprints. If either changes, the state is written again."""
        return self._context.keyring, self.peer.keys if self.peer else ()

    async def publish(self, state: State) -> None:
        """Delete the uploads that the peer no longer needs, and write this site's state to the store."""
        # Publish even if the peer's state is damaged or outdated. If both states are, each site would otherwise wait
        # for the other. The uploads are then left alone, because it is unknown which of them the peer needs.
        if not isinstance(self.read_error, UNREADABLE):
            self.check_read()
            # Delete first, because that makes room in a full store.
            await self._delete_unneeded_uploads(state)
        await self._context.table.confirm_leadership()
        # If the write fails, it is unknown which state the store has.
        self._published = None
        self._published_keys = self._list_keys()
        try:
            await self._bucket.publish(state)
        except NoSpace:
            await self._make_room(state)
            raise
        self._note_published(state)

    def _note_published(self, state: State) -> None:
        self._published = state
        self._since_published.restart()

    async def _delete_unneeded_uploads(self, state: State) -> None:
        """Delete all uploaded objects except those of the offer that the peer needs next."""
        if state.offer:
            return
        # The state announces no offer. Find out which point the peer needs next, which may be the one in `uploaded`.
        needed = offers.find_outgoing(replace(state, offer=self.uploaded), self.peer)
        needed_id = format.derive_id(needed.point, needed.base) if needed else None
        if self.uploaded is None or self.uploaded.id != needed_id:
            self.uploaded = None
            # An interrupted upload may have left objects of the needed offer, from which the next one continues.
            await self._bucket.keep_only(needed_id)

    async def _make_room(self, state: State) -> None:
        """Work towards freeing a store that is too full for this site's state.

        The peer's offer may be what fills the store. The peer deletes it only after reading the acknowledgement, for
        which there is no room. Breaking that deadlock takes two calls:

        1. The first pretends that the state was published, so that this site goes on to receive the offer.
        2. Once this site has the offered point, the second deletes the offer's objects on the peer's behalf.
        """
        offer = self.peer.offer if self.peer else None
        if offer and offer.point in state.points:
            await self._bucket.delete_received(offer.id)
        elif offers.find_incoming(state, self.peer):
            # A site receives only after it has published its state, so count that as done.
            self._note_published(state)
