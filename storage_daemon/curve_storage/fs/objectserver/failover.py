"""Decide which of the object servers that share one volume serves its store, and route requests to that server.

The *holder* (the active server) is the one to which the MDS has attached the volume. Attaching fences the previous
holder, so two servers never write at the same time, even if failure detection is wrong. The others are *standbys*. They
redirect clients to the holder, and *probe* it every second. A standby takes the volume over when:

- a request arrives and the volume has no holder;
- neither the requesting client nor the standby can reach the holder;
- the holder is stopping and asks for it, in which case it continues to serve until it is fenced;
- the holder cannot reach the volume but the standby can.

A server is identified by its address and a random nonce, because addresses are reused. Clients start at the Kubernetes
Service, which leads to any server. Three fields of their requests matter here:

- `holder` names the server to which the client was redirected. It is None if the request came through the Service.
- `suspect_holder` says that the holder has failed to serve the client.
- `relay` asks a standby to forward the request, because the client cannot reach the holder.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, InUse, NotLeader, Unavailable
from curve_storage.fs.objectserver.attachment import VolumeAttachment
from curve_storage.fs.objectserver.growth import VolumeGrowth
from curve_storage.fs.objectserver.peers import HolderHealth, PeerClient
from curve_storage.fs.objectserver.reachability import can_reach
from curve_storage.fs.objectserver.relay import RelayStore
from curve_storage.fs.objectserver.shared_store import SharedStore, StoreState, Term
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.model.holder import ObjectServerHolder, describe_holder
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import ObjectStore, StoreSpace
from curve_storage.objectstore.protocol import ObjectRequest
from curve_storage.proto import mds_pb2 as pb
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
POLL_INTERVAL = 1.0
_SETTLED_POLL_INTERVAL: Final = 5.0
"""Seconds between polls of the MDS while the holder that it last named is known to work."""
_MDS_TIMEOUT: Final = 5.0
_MDS_RETRY_TIMEOUT: Final = 0.5
"""Seconds that a request waits for an MDS that did not answer the last poll. Another server may reach that MDS."""
_UNREADY_AFTER: Final = 15.0
"""Seconds for which a standby's problem must last before it becomes unready. Elections and takeovers are shorter."""
_NOTIFY_TIMEOUT: Final = 2.0
"""Timeout in seconds for best-effort messages: releasing the volume, and notifying a superseded holder."""

log = logs.get("objectserver")


class FailoverBackend:
    """Implements `service.StorageBackend` on a shared volume, as its active server (the holder) or as a standby.

    It combines three sources: `_store` is this server's own state (STANDBY, OPENING, SERVING or DAMAGED), `_attachment`
    is what the MDS says about the volume, and `_holder_health` is what a standby's probes say about the holder.
    A `Term` is the open volume and store during one period as the holder. `unreachable` lists the volume's offsets at
    which the holder's I/O is stalled and its test reads fail.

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
        self._service = service
        self._peers = PeerClient(channels)
        self._relays = channels()
        self._growth = VolumeGrowth(cluster, max_size)
        self._background_tasks = TaskSet()
        self._attachment = VolumeAttachment(cluster, clock, volume, self.identity, on_not_holder=self._on_not_holder)
        self._store = SharedStore(
            cluster,
            clock,
            self._attachment,
            allocation_unit=allocation_unit,
            on_opened=self._growth.on_opened,
            tasks=self._background_tasks,
        )
        self._holder_health = HolderHealth()
        self._takeover_task: asyncio.Task[Term] | None = None
        self._is_stopping = False
        self._monitors: list[asyncio.Task[None]] = []
        self._polled_at = float("-inf")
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
        """Return why this server can neither serve requests nor direct them to the holder, or None."""
        path = self._attachment.path
        if self._store.state is StoreState.SERVING:
            return f"volume {path} is unreachable from this server" if self._store.unreachable else None
        if self._store.damage is not None:
            return str(self._store.damage)
        # A standby is as ready as the holder. If it stayed ready during an outage that affects both, the disruption
        # budget would protect it as the last ready pod, and its node could not be drained.
        if self._has_lasted(self._holder_health.stalled_since):
            return f"volume {path} is unreachable from the holder, and this standby cannot take over"
        if self._has_lasted(self._attachment.mds_failing_since) and not self._holder_health.responsive:
            return "this standby reaches neither the MDS nor a holder"
        return None

    def _has_lasted(self, since: float | None) -> bool:
        return since is not None and self._cluster.clock.monotonic() - since >= _UNREADY_AFTER

    @property
    def is_active(self) -> bool:
        """Whether this server is serving or opening the store, as far as it knows."""
        return self._store.state in (StoreState.OPENING, StoreState.SERVING)

    def space(self) -> StoreSpace | None:
        return self._store.space()

    # ---- Requests

    @asynccontextmanager
    async def store_for(self, object_request: ObjectRequest) -> AsyncIterator[ObjectStore]:
        """Yield the object store for one request: this server's own, or one that forwards to the holder.

        Raises:
            NotLeader: This server cannot serve the request. The error names the holder if it is known.
        """
        self._refuse_if_misdirected(object_request)
        target = await self._route(object_request)
        if isinstance(target, ObjectServerHolder):
            self._relayed.inc()
            try:
                yield RelayStore(target, object_request.filesystem, self._relays)
            except Unavailable:
                self._holder_health.responsive = None
                raise
        else:
            try:
                yield target.objects.store_for(object_request.filesystem)
            except CurveError as error:
                if self._store.current_term() is not target:
                    what = f"this server has lost the volume: {error.what}"
                    raise NotLeader(what, where=self._attachment.path) from error
                raise

    def _refuse_if_misdirected(self, object_request: ObjectRequest) -> None:
        """Raise NotLeader if the client should try another server."""
        # The intended server's address may have been reused, even by a server of another store.
        if object_request.holder is not None and object_request.holder != self.identity:
            raise NotLeader(
                "the request is addressed to a different object server", where=object_request.holder.address
            )
        # A holder that is cut off from the volume normally learns of a takeover from the MDS, and then redirects its
        # clients. One that is cut off from the MDS too may never learn of it.
        is_isolated = bool(self._store.unreachable) and self._attachment.is_mds_failing
        seeks_working_server = object_request.suspect_holder and not object_request.holder
        if is_isolated and seeks_working_server:
            raise NotLeader("this object server reaches neither its volume nor the MDS", where=self.identity.address)

    async def _route(self, object_request: ObjectRequest) -> Term | ObjectServerHolder:
        """Return this server's open store (a `Term`) for a request, or the holder to forward it to."""
        # A request that names a holder is meant for this very server, so it is never forwarded.
        relay = object_request.relay and not object_request.holder
        # Forward without asking the MDS if neither the last probe nor the client has found fault with the holder.
        trusted_holder = None if object_request.suspect_holder else self._holder_health.responsive
        if relay and trusted_holder and self._store.state is not StoreState.SERVING:
            return trusted_holder
        try:
            # A client that asks for forwarding cannot reach the holder, which is also a reason to probe it.
            return await self._ensure_active(probe_holder=object_request.suspect_holder or relay)
        except NotLeader as error:
            if relay and (holder := protocol.get_redirect_target(error)):
                return holder
            raise

    async def handle_peer_request(self, kind: int, holder: ObjectServerHolder) -> bytes:
        """Handle a request from another object server, which takes `holder` for the holder.

        Returns the encoded offsets of the volume that this server cannot reach, and raises NotLeader to refuse.
        """
        is_about_this_server = holder == self.identity
        if kind == protocol.RELIEVE:
            # A stopping holder asks the Service for a successor, which may lead the request back to that holder.
            if is_about_this_server:
                raise self._not_the_expected_holder()
            await self._ensure_active(replace=holder)
        else:
            # PROBE needs only the reply. SUPERSEDED says that the sender has taken the volume over.
            if not is_about_this_server or self._store.state is StoreState.STANDBY:
                raise self._not_the_expected_holder()
            if kind == protocol.SUPERSEDED:
                self._store.end_term()
        return protocol.encode(self._store.unreachable)

    def _not_the_expected_holder(self) -> NotLeader:
        return NotLeader(
            "failover request refused: this object server is not the expected holder of the volume",
            where=self.identity.address,
        )

    # ---- Monitoring

    async def _poll_mds(self) -> None:
        now = self._cluster.clock.monotonic()
        if now - self._polled_at < _SETTLED_POLL_INTERVAL and self._is_settled():
            return
        self._polled_at = now
        await self._attachment.poll()

    def _is_settled(self) -> bool:
        """Return whether the holder that the MDS last named works, so that a poll is unlikely to bring news."""
        holder = self._attachment.holder
        if not holder or self._attachment.is_mds_failing:
            return False
        if (term := self._store.current_term()) is not None:
            return holder == self.identity and not term.watched.stalled_offsets()
        return holder == self._holder_health.responsive and self._holder_health.stalled_since is None

    def _on_not_holder(self) -> None:
        # Someone else may have taken the volume to repair it, so the damage that was seen may be gone.
        self._store.forget_damage()

    async def _grow(self) -> None:
        if (term := self._store.current_term()) is not None and self._attachment.volume.id:
            await self._growth.check(term.volume, self._attachment.volume.pool, term.objects)

    async def _check_holder(self) -> None:
        """Check once whether the holder, which may be this server, can use the volume."""
        holder = self._attachment.holder
        if (term := self._store.current_term()) is not None:
            self._holder_health.clear()
            await self._store.test_stalled_io(term)
        elif self._store.is_reopen_due:
            with suppress(NotLeader):
                await self._ensure_active()
        elif isinstance(holder, ObjectServerHolder) and holder != self.identity and not self._is_stopping:
            await self._check_as_standby(holder)
        else:
            self._holder_health.clear()

    async def _check_as_standby(self, holder: ObjectServerHolder) -> None:
        """Probe the holder, and take over if it is cut off from the volume while this server is not.

        A holder that does not answer at all is not replaced here, but only when a client cannot reach it either.
        """
        result = await self._peers.probe(holder)
        self._holder_health.record(holder, result, self._cluster.clock.monotonic())
        if result.unreachable and await self._should_replace_holder(holder, result.unreachable):
            with suppress(NotLeader):
                await self._ensure_active(replace=holder)

    async def _should_replace_holder(self, holder: ObjectServerHolder, unreachable: tuple[int, ...]) -> bool:
        """Return whether this standby can read the volume offsets that the holder still cannot reach."""
        # Offset 0 has the store's superblock, which this server would need in order to open the store.
        if not await can_reach(self._cluster, self._attachment.volume.id, [0, *unreachable]):
            return False
        # An outage that affected both servers may have just ended, so give the holder time to notice.
        await asyncio.sleep(POLL_INTERVAL)
        return bool((await self._peers.probe(holder)).unreachable)

    # ---- Taking over

    async def _ensure_active(self, *, probe_holder: bool = False, replace: ObjectServerHolder | None = None) -> Term:
        """Make this server the holder if it should be, and return its open volume and store.

        Concurrent callers share one attempt to take the volume over.

        Args:
            probe_holder: Whether to probe the present holder, and to replace it if it does not answer.
            replace: A holder to replace without probing it.

        Raises:
            NotLeader: Another server holds the volume, or this one failed to take it.
        """
        if (term := self._store.current_term()) is not None:
            return term
        if self._takeover_task is None or self._takeover_task.done():
            self._takeover_task = asyncio.get_running_loop().create_task(self._try_takeover(probe_holder, replace))
        takeover = self._takeover_task
        await asyncio.wait([takeover])
        if takeover.cancelled():
            raise NotLeader("this object server is stopping", where=self.identity.address)
        return takeover.result()

    async def _try_takeover(self, probe_holder: bool, replace: ObjectServerHolder | None) -> Term:
        try:
            previous = await self._find_replaceable_holder(probe_holder, replace)
            if self._is_stopping:
                raise InUse("this object server is stopping")
            term = await self._store.take_over(previous)
            # If the previous holder is cut off from the volume, its clients would otherwise wait for their timeout.
            if previous is not None and previous != self.identity:
                notification = self._peers.send(previous.address, protocol.SUPERSEDED, previous, _NOTIFY_TIMEOUT)
                self._background_tasks.spawn(notification)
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
            log.warning("failed to take over the object store volume", volume=self._attachment.path, error=str(error))
            what = f"volume {self._attachment.path} cannot be taken: {error.what}"
            raise NotLeader(what, where=error.where, todo=error.todo) from error

    async def _find_replaceable_holder(
        self, probe_holder: bool, replace: ObjectServerHolder | None
    ) -> ObjectServerHolder | None:
        """Return the holder from which this server may take the volume, or None if it has no holder.

        Raises:
            _HeldByOther: Another object server keeps the volume.
            InUse: The volume is attached to something other than an object server.
        """
        is_mds_failing = self._attachment.is_mds_failing
        # Do not make the request wait for a failing MDS while another server is known to work.
        if is_mds_failing and self._holder_health.responsive and not replace:
            raise _HeldByOther(self._holder_health.responsive)
        holder = await self._attachment.fetch_holder(_MDS_RETRY_TIMEOUT if is_mds_failing else _MDS_TIMEOUT)
        if holder is None:
            return None
        if not isinstance(holder, ObjectServerHolder):
            raise InUse(
                f"the volume is attached to {describe_holder(holder)}",
                todo="Detach it there, or wait until it is released",
            )
        if holder in (self.identity, replace):
            return holder
        if probe_holder and not (await self._peers.probe(holder)).is_responsive:
            return holder
        raise _HeldByOther(holder)

    # ---- Stopping

    async def hand_over(self) -> None:
        """Ask a standby to take the volume, and return when one has taken it or the attempt has timed out."""
        self._is_stopping = True
        await asyncio.sleep(LINGER_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_TIMEOUT):
                while self.is_active and not await self._peers.send(
                    self._service, protocol.RELIEVE, self.identity, _MDS_TIMEOUT
                ):
                    await asyncio.sleep(0.2)

    async def close(self) -> None:
        """Stop monitoring and release the volume. Requests in progress fail."""
        self._is_stopping = True
        was_active = self.is_active
        for task in self._monitors:
            task.cancel()
        await asyncio.gather(*self._monitors, return_exceptions=True)
        if self._takeover_task is not None:
            self._takeover_task.cancel()
            await asyncio.wait([self._takeover_task])
        self._store.end_term()
        await self._background_tasks.join()
        await self._peers.close()
        await self._relays.close()
        # Releasing the volume spares the next holder from having to detect that this one is gone.
        if was_active:
            with suppress(CurveError):
                await self._attachment.release(self.identity, _NOTIFY_TIMEOUT)


class _HeldByOther(Exception):
    """Carries the server that holds the volume.

    It is not a CurveError, so that it cannot be confused with a NotLeader error from the MDS, which names an MDS
    member.
    """

    def __init__(self, holder: ObjectServerHolder) -> None:
        super().__init__(holder)
        self.holder = holder
