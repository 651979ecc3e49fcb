"""Failover between the object servers that share one volume.

The holder (the active server) is the one to which the MDS has attached the volume. Every attach starts a higher
*epoch*, and the chunkservers reject the writes of lower ones. That fences the previous holder, so two servers never
write at the same time, even if failure detection is wrong. Standbys redirect clients to the holder. A standby takes the
volume over when:

- a request arrives and the volume has no holder;
- neither the requesting client nor the standby can reach the holder;
- the holder requests a handover, in which case it continues to serve until it is fenced;
- the holder cannot reach the volume but the standby can (see `reachability`).

A standby also forwards the requests of a client that cannot reach a working holder (see `relay`).

A server is identified by its address and a random nonce, because addresses are reused. Clients start at the Kubernetes
*Service*, which leads to any server. Three fields of their requests matter here: `holder` names the server to which
they were redirected, `suspect_holder` says that the holder has failed to serve them, and `relay` asks for forwarding.

The servers send each other three requests, each of which names the server that the sender takes for the holder:

- PROBE asks the holder whether it is still active, and which offsets of the volume it cannot reach.
- RELIEVE, from a holder that is stopping, asks a standby to take over.
- SUPERSEDED tells the former holder that the sender has taken over.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, CurveError, InUse, NotFound, NotLeader, Overloaded, Unavailable
from curve_storage.fs.objectserver.growth import VolumeGrowth
from curve_storage.fs.objectserver.reachability import WatchedVolume, can_reach
from curve_storage.fs.objectserver.relay import RelayStore
from curve_storage.fs.objectserver.volume_backend.layout import Layout
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.holder import Holder, ObjectServerHolder, describe_holder
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import ObjectStore, StoreSpace
from curve_storage.objectstore.protocol import ObjectRequest
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.telemetry import logs, metrics
from curve_storage.units import BLOCK_SIZE
from curve_storage.wire.channel import ChannelPool

LINGER_SECONDS = 4.0
"""Seconds that a stopping server continues to serve before it requests a handover.

During this time the Service removes it from its endpoints, and other daemons that stop with it, as in a node drain,
transfer their leadership. A takeover needs both the MDS and the chunkservers, whereas serving does not need the MDS.
"""
HANDOVER_TIMEOUT = 15.0
"""Seconds that a stopping holder keeps trying to hand the volume over."""
PROBE_TIMEOUT = 3.0
POLL_INTERVAL = 1.0
_SETTLED_POLL_INTERVAL: Final = 5.0
"""Seconds between polls of the MDS while the holder that it last named is known to work."""
_MDS_TIMEOUT: Final = 5.0
_MDS_RETRY_TIMEOUT: Final = 0.5
"""Seconds that a request waits for an MDS that did not answer the last poll. Another server may reach that MDS."""
_MDS_POLL_TIMEOUT: Final = 3.0
_REOPEN_INTERVAL: Final = 30.0
"""Seconds between attempts to open a store whose index is damaged."""
_UNREADY_AFTER: Final = 15.0
"""Seconds for which a standby's problem must last before it becomes unready. Elections and takeovers are shorter."""
_FENCE_TIMEOUT: Final = 30.0
"""Timeout in seconds for attaching.

It exceeds the MDS's own timeout for fencing, because giving up sooner would only start over with another epoch.
"""
_NOTIFY_TIMEOUT: Final = 2.0
"""Timeout in seconds for best-effort messages: releasing the volume, and notifying a superseded holder."""

log = logs.get("objectserver")


@dataclass(frozen=True)
class _ActiveTerm:
    """The open volume and object store of one period (a term) in which this server is the active one."""

    volume: BlockVolume
    objects: VolumeObjectStore
    watched: WatchedVolume

    @property
    def is_over(self) -> bool:
        """Whether this server's period as the active one has ended, because it was fenced or its store failed."""
        return self.volume.fenced or self.objects.broken is not None


class FailoverBackend:
    """Implements `service.StorageBackend` on a shared volume, as its active server (the holder) or as a standby.

    A server is in one of four states. In the first three, the volume is attached to it, or is being attached:

        State     Recognized by       `is_active`   Meaning
        serving   `_current_term()`   True          The store is open.
        opening   `_taking`           True          It is attaching the volume and opening the store.
        damaged   `_damage`           False         The store is corrupt. It keeps the volume and retries later.
        standby   none of these       False         It watches `_holder`, the holder that the MDS last named.

    A standby's last probe of the holder has one of three results:

        The holder...                    `_probe` returns   `_working_holder`   `_holder_stalled_since`
        is gone or no longer active      None               None                None
        reaches the volume               []                 the holder          None
        cannot reach some offsets        those offsets      the holder          the time of the first such answer

    Args:
        channels: Creates a pool of connections that present a cluster token.
        clock: Follows the time of the MDS after `start`.
        address: The address of this server.
        service: The address that leads to any server of the volume.
        max_size: The size in bytes up to which the volume is extended automatically.
        allocation_unit: The allocation unit in bytes with which a blank volume is formatted.
    """

    def __init__(
        self,
        cluster: Cluster,
        channels: Callable[[], ChannelPool],
        clock: ClusterClock,
        *,
        volume: pb.VolumeRef,
        address: str,
        service: str,
        max_size: int = 0,
        allocation_unit: int = BLOCK_SIZE,
    ) -> None:
        self.identity = ObjectServerHolder(address, secrets.token_hex(4))
        self._cluster = cluster
        self._channels = channels
        self._peers = channels()
        self._relays = channels()
        self._clock = clock
        self._volume = volume
        self._service = service
        self._layout = Layout(unit=allocation_unit // BLOCK_SIZE)
        self._growth = VolumeGrowth(cluster, max_size)
        self._term: _ActiveTerm | None = None
        self._takeover_task: asyncio.Task[_ActiveTerm] | None = None
        self._taking = False
        """Whether this server is attaching the volume and opening its store."""
        self._leaving = False
        """Whether this server is stopping, and must therefore not take the volume."""
        self._background_tasks = TaskSet()
        self._monitors: list[asyncio.Task[None]] = []
        self._mds_failing_since: float | None = None
        self._holder_stalled_since: float | None = None
        """On a standby, since when the holder has been answering probes with offsets that it cannot reach."""
        self._attachment = pb.Volume()
        """The volume as the last poll of the MDS returned it."""
        self._holder: Holder | None = None
        """The holder of `_attachment`."""
        self._polled_at = float("-inf")
        self._working_holder: ObjectServerHolder | None = None
        """Another server that answered the last probe as the active one, if any."""
        self._unreachable: list[int] = []
        """While this server is the active one, the volume offsets at which its I/O is stalled and test reads fail."""
        self._damage: Corruption | None = None
        """The corruption that kept the store from opening, or None.

        This server then keeps the volume, because another would fail in the same way.
        """
        self._reopen_at = 0.0
        metrics.gauge("curve_objectserver_index_damaged", "1 while the store does not open").set_function(
            lambda: self._damage is not None
        )
        self._takeovers = metrics.counter("curve_objectserver_takeovers_total", "Times this server took the volume")
        self._relayed = metrics.counter("curve_objectserver_relayed_total", "Requests forwarded to the holder")

    def start(self) -> None:
        """Start the background tasks that poll the MDS for its time, check the active server and extend the volume."""
        # The last two wait for the volume's chunkservers, whose outage a restart would not end.
        monitors = [
            repeat("volume attachment", self._poll_mds, interval=POLL_INTERVAL, restart_helps=True, log=log),
            repeat("volume holder", self._check_holder, interval=POLL_INTERVAL, log=log),
            repeat("volume growth", self._grow, interval=POLL_INTERVAL, log=log),
        ]
        self._monitors = [asyncio.create_task(monitor) for monitor in monitors]

    def readiness_problem(self) -> str | None:
        """Return why this server can neither serve requests nor direct them to the active server, or None."""
        if self._current_term() is not None:
            return f"volume {self._volume.path} is unreachable from this server" if self._unreachable else None
        if self._damage is not None:
            return str(self._damage)
        # This server is a standby, and is as ready as the holder. If only one of the two were ready during an outage
        # that affects both, the disruption budget would protect that one, and its node could not be drained.
        if self._has_lasted(self._holder_stalled_since):
            return f"volume {self._volume.path} is unreachable from the holder, and this standby cannot take over"
        if self._has_lasted(self._mds_failing_since) and not self._working_holder:
            return "this standby reaches neither the MDS nor a holder"
        return None

    def _has_lasted(self, since: float | None) -> bool:
        return since is not None and self._cluster.clock.monotonic() - since >= _UNREADY_AFTER

    @property
    def is_active(self) -> bool:
        """Whether this server is serving or opening the store, as far as it knows. A damaged one is not active."""
        return self._taking or self._current_term() is not None

    def space(self) -> StoreSpace | None:
        term = self._term
        return None if term is None or term.is_over else term.objects.space()

    @asynccontextmanager
    async def store_for(self, object_request: ObjectRequest) -> AsyncIterator[ObjectStore]:
        """Yield the object store for one request: this server's own, or one that forwards to the active server.

        Raises:
            NotLeader: This server cannot serve the request. The error names the active server if it is known.
        """
        # The intended server's address may have been reused, even by a server of another store.
        if object_request.holder is not None and object_request.holder != self.identity:
            raise NotLeader(
                "the request is addressed to a different object server", where=object_request.holder.address
            )
        # The client came through the Service in search of a working server, and this one is cut off from the volume.
        # With the MDS, it would learn of a takeover and redirect the client. Without the MDS it may never learn of one,
        # so it refuses, which makes the client try another server.
        if (
            object_request.suspect_holder
            and not object_request.holder
            and self._unreachable
            and self._mds_failing_since is not None
        ):
            raise NotLeader("this object server reaches neither its volume nor the MDS", where=self.identity.address)
        found = await self._route(object_request)
        if isinstance(found, ObjectServerHolder):
            self._relayed.inc()
            try:
                yield RelayStore(found, object_request.filesystem, self._relays)
            except Unavailable:
                self._working_holder = None
                raise
            return
        term = found
        try:
            yield term.objects.store_for(object_request.filesystem)
        except CurveError as error:
            if self._current_term() is not term:
                raise NotLeader(f"this server has lost the volume: {error.what}", where=self._volume.path) from error
            raise

    async def _route(self, object_request: ObjectRequest) -> _ActiveTerm | ObjectServerHolder:
        """Return this server's open store for a request, or the active server to forward it to."""
        # A request that names a holder is meant for this very server, so it is never forwarded.
        relay = object_request.relay and not object_request.holder
        # Forward without asking the MDS if the holder answered the last probe, and the client has no complaint about
        # it.
        if relay and self._working_holder and not object_request.suspect_holder and self._current_term() is None:
            return self._working_holder
        try:
            # A client that asks for forwarding cannot reach the holder, which is also a reason to probe it.
            return await self._ensure_active(doubt=object_request.suspect_holder or relay)
        except NotLeader as error:
            if relay and (active := protocol.get_redirect_target(error)):
                return active
            raise

    async def handle_peer_request(self, kind: int, holder: ObjectServerHolder) -> bytes:
        """Handle a PROBE, RELIEVE or SUPERSEDED request from another object server (see `objectstore.protocol`).

        Returns the encoded offsets of the volume that this server cannot reach, and raises NotLeader to refuse.

            Request      Accepted if `holder` is...                     Action
            RELIEVE      another server                                 Take the volume over.
            SUPERSEDED   this server, which is active or damaged        Close the store.
            PROBE        this server, which is active or damaged        Only reply.
        """
        if kind == protocol.RELIEVE and holder != self.identity:
            await self._ensure_active(relieve=holder)
        # A RELIEVE that gets here is this server's own, which the Service has led back to it.
        elif kind == protocol.RELIEVE or holder != self.identity or not (self.is_active or self._damage):
            raise NotLeader(
                "failover request refused: this object server is not the expected holder of the volume",
                where=self.identity.address,
            )
        elif kind == protocol.SUPERSEDED:
            self._end_term()
        return protocol.encode(self._unreachable)

    def _is_settled(self) -> bool:
        """Return whether the holder that the MDS last named works, so that a poll is unlikely to bring news."""
        holder = self._holder
        if not holder or self._mds_failing_since is not None:
            return False
        if (term := self._current_term()) is not None:
            return holder == self.identity and not term.watched.stalled_offsets()
        return holder == self._working_holder and self._holder_stalled_since is None

    async def _poll_mds(self) -> None:
        now = self._cluster.clock.monotonic()
        if now - self._polled_at < _SETTLED_POLL_INTERVAL and self._is_settled():
            return
        self._polled_at = now
        try:
            volume = await self._get_volume(_MDS_POLL_TIMEOUT)
            self._holder = holder_messages.decode(volume.holder)
            self._attachment = volume
        except NotFound:
            self._attachment = pb.Volume()
            self._holder = None
            self._mds_failing_since = None
        except CurveError:
            if self._mds_failing_since is None:
                self._mds_failing_since = self._cluster.clock.monotonic()

    async def _grow(self) -> None:
        if (term := self._current_term()) is not None and self._attachment.id:
            await self._growth.check(term.volume, self._attachment.pool, term.objects)

    async def _get_volume(self, timeout: float) -> pb.Volume:
        reply = await self._cluster.mds.namespace.GetVolume(pb.GetVolumeRequest(volume=self._volume), timeout=timeout)
        self._mds_failing_since = None
        if reply.now_ms:
            self._clock.update(reply.now_ms / 1000)
        # Someone else has taken the volume, perhaps to repair it, so the damage that was seen may be gone.
        if reply.volume.holder != holder_messages.encode(self.identity):
            self._damage = None
        return reply.volume

    async def _check_holder(self) -> None:
        """Check once whether the active server can reach the volume.

        The active server tests the offsets at which its own I/O is stalled. A standby asks it for the result, and takes
        the volume over if the active server is cut off and the standby is not.
        """
        other = self._holder
        if (term := self._current_term()) is not None:
            self._working_holder = None
            self._holder_stalled_since = None
            stalled = term.watched.stalled_offsets()
            if stalled and await can_reach(self._cluster, term.volume.volume_id, stalled):
                stalled = []
            if self._term is term:
                # I/O that has completed during the test no longer counts.
                self._unreachable = sorted(set(stalled).intersection(term.watched.stalled_offsets()))
                if self._unreachable and self._attachment.epoch > term.volume.epoch:
                    # This server has been fenced, but cannot learn that from the chunkservers because it does not reach
                    # them.
                    self._end_term()
        # This server has the volume, but the store did not open. Try again.
        elif self._damage is not None and self._cluster.clock.monotonic() >= self._reopen_at:
            with suppress(NotLeader):
                await self._ensure_active()
        # This server is a standby. A holder that does not answer at all is not replaced here, but only when a client
        # cannot reach it either.
        elif isinstance(other, ObjectServerHolder) and other != self.identity and not self._leaving:
            unreachable = await self._probe(other)
            self._working_holder = None if unreachable is None else other
            if not unreachable:
                self._holder_stalled_since = None
            elif self._holder_stalled_since is None:
                self._holder_stalled_since = self._cluster.clock.monotonic()
            if unreachable and await self._should_replace_holder(other, self._attachment.id, unreachable):
                with suppress(NotLeader):
                    await self._ensure_active(relieve=other)
        else:
            self._working_holder = None
            self._holder_stalled_since = None

    async def _should_replace_holder(self, holder: ObjectServerHolder, volume_id: int, unreachable: list[int]) -> bool:
        """Return whether this standby can read the volume offsets that the active server still cannot reach."""
        # Offset 0 has the store's superblock, which this server would need in order to open the store.
        if not await can_reach(self._cluster, volume_id, [0, *unreachable]):
            return False
        # An outage that affected both servers may have just ended, so give the holder time to notice.
        await asyncio.sleep(POLL_INTERVAL)
        return bool(await self._probe(holder))

    async def _probe(self, holder: ObjectServerHolder) -> list[int] | None:
        """Ask the active server which offsets of the volume it cannot reach.

        Returns None if it does not answer, or is no longer the active server.
        """
        channel = self._peers.channel(holder.address)
        try:
            reply = await channel.call(protocol.PROBE, protocol.encode(holder), timeout=PROBE_TIMEOUT)
        # The holder is alive, and any other server would be just as busy.
        except Overloaded:
            return []
        except CurveError:
            await self._peers.drop(channel.address, channel)
            return None
        return protocol.decode_offsets(reply.payload)

    async def hand_over(self) -> None:
        """Ask a standby to take the volume, and return when one has taken it or the attempt has timed out."""
        self._leaving = True
        await asyncio.sleep(LINGER_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_TIMEOUT):
                while self.is_active and not await self._call_peer(
                    self._service, protocol.RELIEVE, self.identity, _MDS_TIMEOUT
                ):
                    await asyncio.sleep(0.2)

    async def close(self) -> None:
        """Stop monitoring and release the volume. Requests in progress fail."""
        self._leaving = True
        held = self.is_active
        for task in self._monitors:
            task.cancel()
        await asyncio.gather(*self._monitors, return_exceptions=True)
        if self._takeover_task is not None:
            self._takeover_task.cancel()
            await asyncio.wait([self._takeover_task])
        self._end_term()
        await self._background_tasks.join()
        await self._peers.close()
        await self._relays.close()
        # Releasing the volume spares the next holder from having to detect that this one is gone.
        if held:
            with suppress(CurveError):
                await self._release(self.identity, _NOTIFY_TIMEOUT)

    def _current_term(self) -> _ActiveTerm | None:
        """Return the open volume and store if this server is the active one, and otherwise None.

        If this server has been fenced or its store has failed, they are closed first.
        """
        if self._term is not None and self._term.is_over:
            log.info(
                "this object server is no longer active for its volume",
                volume=self._volume.path,
                reason=str(self._term.objects.broken or "fenced"),
            )
            self._end_term()
        return self._term

    def _end_term(self) -> None:
        term = self._term
        self._term = None
        self._unreachable = []
        if term is not None:
            self._background_tasks.spawn(_close(term.volume, term.objects))

    async def _ensure_active(self, *, doubt: bool = False, relieve: ObjectServerHolder | None = None) -> _ActiveTerm:
        """Make this server the active one if it should be, and return its open volume and store.

        Concurrent callers share one attempt to take the volume over.

        Args:
            doubt: Whether to probe the currently active server, and to replace it if it does not answer.
            relieve: An active server to replace without probing it.

        Raises:
            NotLeader: Another server holds the volume, or this one failed to take it.
        """
        if (term := self._current_term()) is not None:
            return term
        if self._takeover_task is None or self._takeover_task.done():
            self._takeover_task = asyncio.get_running_loop().create_task(self._try_takeover(doubt, relieve))
        takeover = self._takeover_task
        await asyncio.wait([takeover])
        if takeover.cancelled():
            raise NotLeader("this object server is stopping", where=self.identity.address)
        return takeover.result()

    async def _try_takeover(self, doubt: bool, relieve: ObjectServerHolder | None) -> _ActiveTerm:
        """Ask the MDS which server has the volume, and take it over unless that server is working."""
        try:
            # Do not make the request wait for a failing MDS while another server is known to work.
            if self._mds_failing_since is not None and self._working_holder and not relieve:
                raise _HeldByOther(self._working_holder)
            timeout = _MDS_TIMEOUT if self._mds_failing_since is None else _MDS_RETRY_TIMEOUT
            other = holder_messages.decode((await self._get_volume(timeout)).holder)
            if other is not None and not isinstance(other, ObjectServerHolder):
                raise InUse(
                    f"the volume is attached to {describe_holder(other)}",
                    todo="Detach it there, or wait until it is released",
                )
            # Take the volume at once if it has no holder, or if the holder is this server or the one to relieve. Any
            # other holder keeps it, unless there is `doubt` and it does not answer a probe (`_probe` returns None).
            is_contested = other not in (self.identity, relieve)
            if other is not None and is_contested and (not doubt or await self._probe(other) is not None):
                raise _HeldByOther(other)
            if self._leaving:
                raise InUse("this object server is stopping")
            if self._damage is not None and self._cluster.clock.monotonic() < self._reopen_at:
                raise self._damage.with_traceback(None)
            term = await self._take_volume(other)
            # Notify the previous holder. If it is cut off from the volume, its clients would otherwise wait for their
            # timeout.
            if other is not None and other != self.identity:
                self._background_tasks.spawn(
                    self._call_peer(other.address, protocol.SUPERSEDED, other, _NOTIFY_TIMEOUT)
                )
            return term
        except _HeldByOther as found:
            raise NotLeader(
                "cannot become active: another object server has the volume attached",
                leader=found.holder.address,
                leader_nonce=found.holder.nonce,
                where=self.identity.address,
            ) from None
        # Report every failure as NotLeader. Passed on unchanged, a NotFound or NoSpace about the volume would make the
        # client draw conclusions about its own object.
        except CurveError as error:
            log.warning("failed to take over the object store volume", volume=self._volume.path, error=str(error))
            what = f"volume {self._volume.path} cannot be taken: {error.what}"
            raise NotLeader(what, where=error.where, todo=error.todo) from error

    async def _take_volume(self, other: ObjectServerHolder | None) -> _ActiveTerm:
        """Attach the volume to this server and open the store.

        `other` is the holder that the MDS has named. The volume is released in its name, and then attached without
        force, so only one of two competing servers succeeds. It is released even if this server held it, because only a
        new epoch guarantees that no write of an earlier term arrives later.
        """
        began = self._cluster.clock.monotonic()
        volume = None
        self._taking = True
        try:
            if other:
                await self._release(other, _MDS_TIMEOUT)
            request = pb.AttachVolumeRequest(volume=self._volume, holder=holder_messages.encode(self.identity))
            attached = await self._cluster.mds.namespace.AttachVolume(request, timeout=_FENCE_TIMEOUT)
            volume = await BlockVolume.open(self._cluster, volume_id=attached.volume.id, epoch=attached.epoch)
            watched = WatchedVolume(volume, self._clock)
            objects = await self._open(watched, volume.volume_id, attached.epoch)
            self._growth.on_opened(objects)
            self._term = term = _ActiveTerm(volume, objects, watched)
            self._damage = None
        except BaseException as error:
            if isinstance(error, Corruption):
                self._damage = error
                self._reopen_at = self._cluster.clock.monotonic() + _REOPEN_INTERVAL
            if volume is not None:
                await _close(volume, None)
            raise
        finally:
            self._taking = False
        seconds = round(self._cluster.clock.monotonic() - began, 3)
        self._takeovers.inc()
        log.info(
            "took over the object store volume",
            volume=self._volume.path,
            epoch=attached.epoch,
            taken_from=other.address if other else "",
            seconds=seconds,
        )
        return term

    async def _open(self, watched: WatchedVolume, volume_id: int, epoch: int) -> VolumeObjectStore:
        """Open the object store on a volume that was just attached to this server.

        Meanwhile, replies to probes report the offsets that this server cannot reach, so that a standby can take over.
        """

        async def test() -> None:
            stalled = watched.stalled_offsets()
            self._unreachable = [] if not stalled or await can_reach(self._cluster, volume_id, stalled) else stalled
            # The MDS names another holder, so a standby has taken over, and the stalled I/O is no longer worth waiting
            # for.
            if self._unreachable and self._holder not in (None, self.identity):
                opening.cancel()

        loop = asyncio.get_running_loop()
        opening = loop.create_task(VolumeObjectStore.open(watched, self._volume.path, self._layout, epoch=epoch))
        testing = loop.create_task(repeat("volume opening", test, interval=POLL_INTERVAL, log=log))
        try:
            await asyncio.wait([opening])
        finally:
            opening.cancel()
            testing.cancel()
            self._unreachable = []
        if opening.cancelled():
            raise Unavailable("another object server took the volume while this one could not reach it")
        return opening.result()

    async def _release(self, holder: ObjectServerHolder, timeout: float) -> None:
        request = pb.ReleaseVolumeRequest(volume=self._volume, holder=holder_messages.encode(holder))
        await self._cluster.mds.namespace.ReleaseVolume(request, timeout=timeout)

    async def _call_peer(self, address: str, kind: int, holder: ObjectServerHolder, timeout: float) -> bool:
        """Send a request to another object server, and return whether it was accepted.

        Each call uses a new connection, so that the Kubernetes Service can route a retry to a different server.
        """
        channels = self._channels()
        try:
            await channels.channel(address).call(kind, protocol.encode(holder), timeout=timeout)
        except CurveError:
            return False
        finally:
            await channels.close()
        return True


class _HeldByOther(Exception):
    """Carries the server that holds the volume.

    It is not a CurveError, so that it cannot be confused with a NotLeader error from the MDS, which names an MDS
    member.
    """

    def __init__(self, holder: ObjectServerHolder) -> None:
        super().__init__(holder)
        self.holder = holder


async def _close(volume: BlockVolume, objects: VolumeObjectStore | None) -> None:
    if objects is not None:
        await objects.close()
    await volume.close(grace=0.0)
