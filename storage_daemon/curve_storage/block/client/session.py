"""A client's session for an open volume at the MDS, which provides its writer identity and capability token.

The session is renewed in the background and never blocks I/O: while the MDS is unavailable, I/O continues with cached
information. A renewal also revives a session that has expired. If it fails with NotFound, the session is reopened at
the same epoch, which gives the writer a higher generation. A writer that another one has replaced gets Fenced instead,
a kind of FailedPrecondition, so it does not reopen the session and take the volume back.

The *epoch* rises each time the volume is attached, and the *generation* each time it is opened for
writing within an epoch. A chunkserver rejects a writer once it knows a higher pair, which *fences* that writer. The
*token* proves to chunkservers that the MDS has granted access.
"""

import asyncio
import secrets
from collections.abc import Callable

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.aio.tasks import ignore_exception
from curve_storage.block.client.cipher import VolumeCipher
from curve_storage.client.config import client_name
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import Clock
from curve_storage.errors import (
    Cancelled,
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

OPEN_TIMEOUT = 5.0
RENEW_TIMEOUT = 5.0
_OPEN_STALL_KEY = -1
"""Identifies the wait for the session in the `StallMonitor`, where the keys of requests are never negative."""
_log = logs.get("client")


class VolumeSession:
    """A client's session at the MDS for one open volume, which holds its fencing epoch and its access token.

    Attributes:
        epoch: The attachment epoch. Together with `generation`, it identifies the writer in every request. Before the
            session is opened, 0 asks for the current one.
        generation: Distinguishes successive sessions within an epoch.
        sn: The highest snapshot sequence number of the volume that the client knows. It rises with each snapshot. Every
            mutation carries it, so that a chunkserver can tell which snapshots were taken before the mutation.
            Renewals do not update it. A chunkserver rejects an old number, and the retry adopts the one it reports.
        token: The capability token for chunkservers. It is empty until the session is opened.
        cipher: The cipher of an encrypted volume, once the session has been opened.
        shared_node: This node's name if the volume is shared between nodes, and otherwise empty.
        on_volume: Called with the volume's record whenever the MDS sends it.
        on_lost: Called when the MDS refuses to renew or reopen the session.
        count_mutations: Returns the `mutation_counter` of each renewal, by which the MDS recognizes an idle volume.
    """

    def __init__(
        self,
        mds: MdsClient,
        *,
        path: str,
        volume_id: int,
        epoch: int,
        read_only: bool,
        host: str = "",
        shared_node: str = "",
    ) -> None:
        self._mds = mds
        self._ref = mds_pb2.VolumeRef(id=volume_id) if volume_id else mds_pb2.VolumeRef(path=path)
        self.read_only = read_only
        # The persistent ID of this machine, if it has one, because two machines may have the same node name.
        self._host = host
        self.shared_node = shared_node
        self._rights = mds_pb2.RIGHTS_READ if read_only else mds_pb2.RIGHTS_READ_WRITE
        self._id = ""
        self._opener = secrets.randbits(64) or 1
        # With `_opener`, a random ID of this client, the attempt number lets the MDS reject a delayed open request. It
        # would otherwise fence the session that a later attempt has opened.
        self._attempt = 0
        self._ttl = 30.0
        # The seconds between renewals if the MDS has made this session its node's heartbeat, and otherwise 0.
        self._heartbeat = 0.0
        self._renewal: asyncio.Task[None] | None = None
        self._reopening: asyncio.Task[None] | None = None
        self.volume = mds_pb2.Volume(path=path, id=volume_id)
        self.volume_id = volume_id
        self.epoch = epoch
        self.generation = 0
        self.sn = 0
        self.token = b""
        self.cipher: VolumeCipher | None = None
        self.on_volume: Callable[[mds_pb2.Volume], None] = lambda _volume: None
        self.on_lost: Callable[[CurveError], None] = lambda _error: None
        self.count_mutations: Callable[[], int] = lambda: 0

    @property
    def where(self) -> str:
        return self.volume.path

    @property
    def id(self) -> str:
        return self._id

    async def open(self, timeout: float = OPEN_TIMEOUT) -> None:
        """Open the session at the MDS.

        Raises:
            CurveError: NotFound, Fenced, InUse or similar if the MDS refuses, and Unavailable if it is unreachable.
        """
        self._attempt += 1
        request = mds_pb2.OpenVolumeRequest(
            volume=self._ref,
            epoch=self.epoch,
            rights=self._rights,
            client=client_name(),
            opener=self._opener,
            attempt=self._attempt,
            host=self._host,
            shared_node=self.shared_node,
            with_key=not self._id,
        )
        reply = await self._mds.namespace.OpenVolume(request, timeout=timeout)
        # Only the first open fetches the key, so that a reopen works even if the MDS lacks the master key that unlocks
        # it. A reopened session must still match the cipher that it has.
        if request.with_key:
            self.cipher = VolumeCipher(reply.data_key) if reply.volume.encrypted else None
        elif reply.volume.encrypted != (self.cipher is not None):
            raise FailedPrecondition(
                "a restore of the metadata has lost or found the volume's key, so new writes would be unreadable",
                where=reply.volume.path,
                todo="See `curve metadata status`",
            )
        self._ref = mds_pb2.VolumeRef(id=reply.volume.id)
        self.volume_id = reply.volume.id
        self.epoch = reply.epoch
        self.generation = reply.generation
        self.sn = max(self.sn, reply.volume.sn)
        self._id = reply.session
        self._ttl = reply.session_ttl_ms / 1000 or 30.0
        self._heartbeat = reply.heartbeat_ms / 1000
        self.token = reply.token
        self._update_volume(reply.volume)

    def start_renewal(self) -> None:
        """Start renewing the session in the background, three times per TTL, or as often as the MDS asks."""
        self._renewal = asyncio.get_running_loop().create_task(self._renew_forever())

    async def renew(self, timeout: float = RENEW_TIMEOUT, *, wait_for_ready: bool = True) -> None:
        """Renew the session once, and adopt the current size, throttle limits and token.

        Without `wait_for_ready`, fail at once if no MDS can serve the request; see `MdsClient`.

        Raises:
            NotFound: The MDS no longer has the session.
        """
        request = mds_pb2.RefreshSessionRequest(
            volume_id=self.volume_id,
            session=self._id,
            shared_node=self.shared_node,
            mutation_counter=self.count_mutations(),
        )
        reply = await self._mds.namespace.RefreshSession(request, timeout=timeout, wait_for_ready=wait_for_ready)
        # Open connections send the new token with their next request.
        self.token = reply.token or self.token
        self._heartbeat = reply.heartbeat_ms / 1000
        self._update_volume(reply.volume)

    async def refresh(self) -> None:
        """Fetch the volume's size and throttle limits, including every change that was made before this call."""
        if self._reopening is not None and not self._reopening.done():
            # The MDS may have answered the renewal in progress before the change, so another one must follow it.
            await self.renew_or_reopen(self.generation)
        await self.renew_or_reopen(self.generation)

    async def renew_or_reopen(
        self, generation: int, timeout: float = RENEW_TIMEOUT, *, wait_for_ready: bool = True
    ) -> None:
        """Get a fresh access token for the volume from the MDS, reopening the session if the MDS has lost it.

        Concurrent callers share one attempt. `generation` is the session generation with which a request was rejected.
        If the session has been reopened since then, this does nothing.
        """
        if generation != self.generation:
            return
        if self._reopening is None or self._reopening.done():
            self._reopening = asyncio.get_running_loop().create_task(self._renew_or_reopen(timeout, wait_for_ready))
            self._reopening.add_done_callback(ignore_exception)
        attempt = self._reopening
        await asyncio.wait([attempt])
        # `close` cancels the attempt, which must not look as if the caller's own task had been cancelled.
        if attempt.cancelled():
            raise Cancelled("the volume is closed", where=self.where, todo="Open it again")
        try:
            attempt.result()
        finally:
            # Avoid a reference cycle through the traceback of the task's exception.
            del attempt

    async def close(self) -> None:
        """Stop renewing and release the session. If the MDS does not reply promptly, the session is left to expire."""
        tasks = [task for task in (self._renewal, self._reopening) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if not self._id:
            return
        try:
            await self._mds.namespace.CloseVolume(
                mds_pb2.CloseVolumeRequest(volume_id=self.volume_id, session=self._id), timeout=2.0
            )
        except CurveError as error:
            _log.info(
                "failed to close the volume's session at the MDS; it will expire",
                volume=self.volume.path,
                error=str(error),
            )

    def _update_volume(self, volume: mds_pb2.Volume) -> None:
        # A reply that omits the volume decodes as an empty record, which must not replace the known one.
        if volume.size:
            self.volume = volume
            self.on_volume(volume)

    async def _renew_or_reopen(self, timeout: float, wait_for_ready: bool) -> None:
        try:
            try:
                await self.renew(timeout, wait_for_ready=wait_for_ready)
            except NotFound:
                await self.open(timeout)
        except (NotFound, FailedPrecondition, PermissionDenied, InvalidArgument) as error:
            # The volume was deleted or has another writer, so this session cannot continue.
            self.on_lost(error)
            raise
        # The TLS certificate was rejected. It may be about to be rotated, so treat the error as temporary.
        except Unauthenticated as error:
            raise Unavailable(error.what, where=error.where, todo=error.todo) from error

    async def _renew_forever(self) -> None:
        # Retries slow down to the usual rate, so that an MDS that can serve all sessions recovers from any backlog.
        retries: Backoff | None = None

        async def renew_once() -> None:
            nonlocal retries
            try:
                await self.renew_or_reopen(self.generation, wait_for_ready=False)
            except (NotFound, FailedPrecondition, PermissionDenied, InvalidArgument) as error:
                # The volume was deleted or this client was fenced. It must not get the session back by trying again.
                _log.error(
                    "the volume's session at the MDS has ended permanently", volume=self.volume.path, error=str(error)
                )
                raise StopRepeating from None
            except CurveError as error:
                if retries is None:
                    _log.warning(
                        "failed to renew the volume's session at the MDS; will retry",
                        volume=self.volume.path,
                        error=str(error),
                    )
                    retries = Backoff(self._ttl / 6, self._ttl / 3)
            else:
                if retries is not None:
                    _log.info("renewed the volume's session at the MDS after earlier failures", volume=self.volume.path)
                retries = None

        def choose_pause() -> float:
            pause = self._ttl / 3 if retries is None else retries.next()
            # A heartbeat does not slow down after a failure, or its node would look lost long after a short outage.
            return min(pause, self._heartbeat or pause)

        await repeat(
            "volume session", renew_once, subject=self.volume.path, interval=choose_pause, pause_first=True, log=_log
        )


async def open_with_retries(session: VolumeSession, timeout: float | None, clock: Clock, stall: StallMonitor) -> None:
    """Open `session`, retrying for up to `timeout` seconds (forever if None) while the cluster is unavailable.

    Errors that are not retryable are raised immediately.
    """
    deadline = None if timeout is None else clock.monotonic() + timeout
    backoff = Backoff(0.1, 2.0)
    while True:
        try:
            await session.open(OPEN_TIMEOUT if deadline is None else max(0.1, deadline - clock.monotonic()))
        except CurveError as error:
            if not error.retryable or (deadline is not None and clock.monotonic() >= deadline):
                raise
            stall.waiting(_OPEN_STALL_KEY, f"the MDS to open the volume: {error}")
        else:
            stall.done(_OPEN_STALL_KEY)
            return
        await asyncio.sleep(backoff.next())
