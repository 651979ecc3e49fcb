"""Open and close the object store on a volume that several object servers share, of which one at a time may use it.

Every attach of the volume starts a higher *epoch*, and the chunkservers reject the writes of lower ones. That *fences*
the previous holder, the server to which the volume was attached. On each server, the store is in one of four states:

    From                To        When
    STANDBY, DAMAGED    OPENING   `take_over` is called.
    OPENING             SERVING   The volume is attached and the store is open.
    OPENING             DAMAGED   The store is corrupt.
    OPENING             as before Any other failure.
    SERVING             STANDBY   This server is fenced, the store fails, or `end_term` is called.
    DAMAGED             STANDBY   `forget_damage` is called.

A *term* is one period in the state SERVING. `failover` decides when a server takes over.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, Unavailable
from curve_storage.fs.objectserver.attachment import VolumeAttachment
from curve_storage.fs.objectserver.reachability import WatchedVolume, can_reach
from curve_storage.fs.objectserver.volume_backend import repair
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.holder import ObjectServerHolder
from curve_storage.objectstore.api import StoreSpace
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE

_RELEASE_TIMEOUT: Final = 5.0
_TEST_INTERVAL: Final = 1.0
_REOPEN_INTERVAL: Final = 30.0
"""Seconds between attempts to open a store whose index is damaged."""

log = logs.get("objectserver")


class StoreState(Enum):
    """The state of the store on one server. In all but STANDBY, the server regards the volume as its own."""

    STANDBY = auto()
    OPENING = auto()
    SERVING = auto()
    DAMAGED = auto()
    """The store does not open. The server keeps the volume and retries, because another would fail in the same way."""


@dataclass(frozen=True)
class Term:
    """The open volume and object store of one term. `watched` is the same volume, and records its stalled I/O."""

    volume: BlockVolume
    objects: VolumeObjectStore
    watched: WatchedVolume

    @property
    def is_over(self) -> bool:
        return self.volume.fenced or self.objects.broken is not None


class SharedStore:
    """The object store on the shared volume, from the point of view of one server.

    Args:
        allocation_unit: The allocation unit in bytes with which a blank volume is formatted.
        on_opened: Called with the store at the start of each term.
        tasks: Runs the closing of a term in the background.

    Attributes:
        unreachable: In OPENING and SERVING, the volume offsets at which I/O is stalled and test reads fail.
        damage: The corruption that has kept the store from opening, or None. It remains set during the next attempt.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: ClusterClock,
        attachment: VolumeAttachment,
        *,
        allocation_unit: int,
        on_opened: Callable[[VolumeObjectStore], None],
        tasks: TaskSet,
    ) -> None:
        self.unreachable: list[int] = []
        self.damage: Corruption | None = None
        self._cluster = cluster
        self._clock = clock
        self._attachment = attachment
        self._layout = Layout(unit=allocation_unit // BLOCK_SIZE)
        self._on_opened = on_opened
        self._tasks = tasks
        self._term: Term | None = None
        self._is_opening = False
        self._reopen_at = 0.0
        metrics.gauge("curve_objectserver_index_damaged", "1 while the store does not open").set_function(
            lambda: self.damage is not None
        )
        self._takeovers = metrics.counter("curve_objectserver_takeovers_total", "Times this server took the volume")

    @property
    def state(self) -> StoreState:
        if self._is_opening:
            return StoreState.OPENING
        if self.current_term() is not None:
            return StoreState.SERVING
        return StoreState.STANDBY if self.damage is None else StoreState.DAMAGED

    @property
    def is_reopen_due(self) -> bool:
        """Whether the store is damaged, and enough time has passed for another attempt to open it."""
        return self.damage is not None and self._cluster.clock.monotonic() >= self._reopen_at

    def forget_damage(self) -> None:
        self.damage = None

    def space(self) -> StoreSpace | None:
        term = self._term
        return None if term is None or term.is_over else term.objects.space()

    def current_term(self) -> Term | None:
        """Return the term in the state SERVING, and otherwise None. A term that is found to be over is ended."""
        if self._term is not None and self._term.is_over:
            log.info(
                "this object server is no longer active for its volume",
                volume=self._attachment.path,
                reason=str(self._term.objects.broken or "fenced"),
            )
            self.end_term()
        return self._term

    def end_term(self) -> None:
        """Stop serving, and close the store and the volume in the background."""
        term = self._term
        self._term = None
        self.unreachable = []
        if term is not None:
            self._tasks.spawn(_close(term.volume, term.objects))

    async def test_stalled_io(self, term: Term) -> None:
        """Update `unreachable`, by reading the offsets at which the I/O of a term is stalled."""
        stalled = term.watched.stalled_offsets()
        if stalled and await can_reach(self._cluster, term.volume.volume_id, stalled):
            stalled = []
        if self._term is not term:
            return
        # I/O that has completed during the test no longer counts.
        self.unreachable = sorted(set(stalled).intersection(term.watched.stalled_offsets()))
        # A server that does not reach the chunkservers can learn only from the MDS that it has been fenced.
        if self.unreachable and self._attachment.volume.epoch > term.volume.epoch:
            self.end_term()

    async def take_over(self, previous: ObjectServerHolder | None) -> Term:
        """Attach the volume to this server and open the store. Raises CurveError.

        `previous` is the holder that the MDS has named. The volume is released in its name, and then attached without
        force, so only one of two competing servers succeeds. It is released even if this server held it, because only a
        new epoch guarantees that no write of an earlier term arrives later.
        """
        if self.damage is not None and not self.is_reopen_due:
            raise self.damage.with_traceback(None)
        began = self._cluster.clock.monotonic()
        volume = None
        self._is_opening = True
        try:
            if previous:
                await self._attachment.release(previous, _RELEASE_TIMEOUT)
            attached = await self._attachment.attach()
            volume = await BlockVolume.open(self._cluster, volume_id=attached.volume.id, epoch=attached.epoch)
            watched = WatchedVolume(volume, self._clock)
            objects = await self._open(watched, volume.volume_id, attached.epoch, attached.volume.rescued_epoch)
            self._on_opened(objects)
            self._term = term = Term(volume, objects, watched)
            self.damage = None
        except BaseException as error:
            if isinstance(error, Corruption):
                self.damage = error
                self._reopen_at = self._cluster.clock.monotonic() + _REOPEN_INTERVAL
            if volume is not None:
                await _close(volume, None)
            raise
        finally:
            self._is_opening = False
        seconds = round(self._cluster.clock.monotonic() - began, 3)
        self._takeovers.inc()
        log.info(
            "took over the object store volume",
            volume=self._attachment.path,
            epoch=attached.epoch,
            taken_from=previous.address if previous else "",
            seconds=seconds,
        )
        return term

    async def _open(self, watched: WatchedVolume, volume_id: int, epoch: int, rescued_epoch: int) -> VolumeObjectStore:
        """Open the object store on a volume that was just attached to this server.

        Meanwhile, keep `unreachable` up to date. Standbys ask for it, and take over if they do reach those offsets.
        """

        async def test() -> None:
            stalled = watched.stalled_offsets()
            self.unreachable = [] if not stalled or await can_reach(self._cluster, volume_id, stalled) else stalled
            # Once a standby has taken over, the stalled I/O is no longer worth waiting for.
            has_other_holder = self._attachment.holder not in (None, self._attachment.identity)
            if self.unreachable and has_other_holder:
                opening.cancel()

        loop = asyncio.get_running_loop()
        opening = loop.create_task(
            repair.open_checked(watched, self._attachment.path, self._layout, epoch=epoch, rescued_epoch=rescued_epoch)
        )
        testing = loop.create_task(repeat("volume opening", test, interval=_TEST_INTERVAL, log=log))
        try:
            await asyncio.wait([opening])
        finally:
            opening.cancel()
            testing.cancel()
            self.unreachable = []
        if opening.cancelled():
            raise Unavailable("another object server took the volume while this one could not reach it")
        return opening.result()


async def _close(volume: BlockVolume, objects: VolumeObjectStore | None) -> None:
    if objects is not None:
        await objects.close()
    await volume.close(grace=0.0)
