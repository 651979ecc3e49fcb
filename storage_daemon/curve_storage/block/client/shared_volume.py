"""Read and write a volume that is attached to several nodes, of which only the current owner may write.

- An *attachment* is one node's right to use the volume. It is identified by the epoch in which it began.
- An *epoch* is a period in which neither the attachments nor the owner change (see `mds.volumes.sharing`).
- A *session* is the ordinary `BlockVolume` that this node opens for one epoch. It can write only if the node is the
  *owner*, which the MDS records as the volume's `holder`.
- Ownership is *explicit* if it changes only through `acquire`, and *automatic* if a node asks for it in order to write.

For example, node A owns the volume in epoch 5, and node B acquires it. The MDS starts epoch 6, which fences the
sessions of both nodes. `_serve_epoch` then opens a read-only session on A and a writable one on B, and the interrupted
requests are repeated in those. The end of a session is thus routine. Only the end of the attachment, or `close`, is
final (`_final_error`).

The MDS opens a session only after all copysets have fenced the earlier epochs. By the time a write is repeated or
refused, its earlier attempts can therefore no longer be applied.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, idle, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.block.client.batching import CompletionCallback
from curve_storage.block.client.session import OPEN_TIMEOUT
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import Buffer
from curve_storage.errors import (
    Cancelled,
    CurveError,
    DeadlineExceeded,
    FailedPrecondition,
    Fenced,
    NotFound,
    PermissionDenied,
    Unauthenticated,
)
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word

MIN_TURN_SECONDS = 1.0
"""How long automatic ownership is left to another node, so that nodes that write concurrently all make progress."""
_RETRY_SECONDS = 0.2
_log = logs.get("client")


class SharedVolume:
    """One node's view of a shared volume, as a `BlockDevice`. Create it with `SharedVolume.open`.

    A read returns data that is at least as new as every write that was acknowledged on any node before the read began.
    With explicit ownership, writes raise PermissionDenied unless this node owns the volume. With automatic ownership,
    they wait until it does. Requests wait for as long as the cluster is unavailable.

    Start only one instance for each attachment, because two would keep fencing each other's sessions.
    """

    def __init__(self, cluster: Cluster, volume: mds_pb2.Volume, attachment: mds_pb2.SharedAttachment) -> None:
        self._cluster = cluster
        self._volume = volume
        self._attachment = attachment
        self._is_explicit = attachment.sharing != mds_pb2.SHARING_AUTOMATIC
        self._session: BlockVolume | None = None
        self._session_changed = asyncio.Event()
        self._session_opened_at = 0.0
        self._tenure = 0
        """A number that stays the same for as long as this node remains the owner.

        It counts the read-only sessions, because a former owner always opens one before it acquires the volume again.
        """
        self._acquiring = asyncio.Lock()
        self._is_started = False
        self._tasks = TaskSet()
        self._final_error: CurveError | None = None
        self._stall_reason: str | None = None
        self._fence_callbacks: list[Callable[[], None]] = []
        self.read_only = attachment.read_only

    @classmethod
    async def open(cls, cluster: Cluster, volume_id: int, epoch: int) -> SharedVolume:
        """Look up the attachment for which AttachVolume returned `epoch`. Raise Fenced if it has ended.

        This opens no session yet, so it does not disturb a process that still serves the attachment.
        """
        return cls(cluster, *await _find_attachment(cluster, volume_id, epoch))

    def start(self) -> None:
        """Keep a session open from now on, which also tells the MDS that this node is alive."""
        if not self._is_started:
            self._is_started = True
            self._tasks.spawn(self._follow_epochs())

    async def close(self) -> None:
        self._end(Cancelled("the volume is closed", where=self.path, todo="Open it again"))
        await self._tasks.cancel_and_wait()
        if self._session is not None:
            await self._session.close(grace=0.0)

    async def fetch_data_key(self) -> bytes:
        """Fetch the key that encrypts the volume's data, or return no bytes if the volume is not encrypted.

        This does not disturb a process that serves the attachment. Raises CurveError.
        """
        if not self._volume.encrypted:
            return b""
        reader = await BlockVolume.open(self._cluster, volume_id=self._volume.id, read_only=True)
        await reader.close()
        return reader.data_key

    # ---- State

    @property
    def path(self) -> str:
        return (self._session or self._volume).path

    @property
    def labels(self) -> dict[str, str]:
        return dict(self._volume.labels) if self._session is None else self._session.labels

    @property
    def properties(self) -> dict[str, str]:
        """The volume's properties, as the MDS reports them. See `model.volume_properties`."""
        return dict(self._volume.properties)

    @property
    def throttled_seconds(self) -> float:
        return 0.0 if self._session is None else self._session.throttled_seconds

    @property
    def size(self) -> int:
        return (self._session or self._volume).size

    @property
    def is_owner(self) -> bool:
        """Whether this node was the owner when it last heard from the cluster."""
        return self._session is not None and not self._session.read_only and self._final_error is None

    @property
    def fenced(self) -> bool:
        """Whether the attachment has ended, so that reads fail too. A loss of ownership does not count."""
        return isinstance(self._final_error, Fenced)

    @property
    def flushed(self) -> bool:
        """Whether `flush` can be skipped."""
        return self._final_error is None

    def stall_reason(self) -> str | None:
        return self._stall_reason or (self._session.stall_reason() if self._session is not None else None)

    def on_fenced(self, callback: Callable[[], None]) -> None:
        if self.fenced:
            callback()
        else:
            self._fence_callbacks.append(callback)

    # ---- I/O

    async def read(self, offset: int, length: int) -> Buffer:
        return await self._run_in_any_session(lambda session: session.read(offset, length))

    async def write(self, offset: int, data: Buffer) -> None:
        await self._run_as_owner(lambda session: session.write(offset, data), self._tenure)

    async def discard(self, offset: int, length: int) -> None:
        await self._run_as_owner(lambda session: session.discard(offset, length), self._tenure)

    async def flush(self) -> None:
        """Raise an error if the volume is fenced or closed. Completed writes are already durable."""
        if self._final_error is not None:
            raise self._final_error

    async def refresh(self) -> int:
        return await self._run_in_any_session(lambda session: session.refresh())

    def start_read(self, offset: int, length: int, done: CompletionCallback) -> bool:
        """Queue a read in the session's next batch, which `submit` sends. If this returns False, use `read`."""
        ended = partial(self._on_batched_result, partial(self.read, offset, length), done)
        return self._session is not None and self._session.start_read(offset, length, ended)

    def start_write(self, offset: int, data: Buffer, done: CompletionCallback) -> bool:
        retry = partial(self._run_as_owner, lambda session: session.write(offset, data), self._tenure)
        ended = partial(self._on_batched_result, retry, done)
        return self._session is not None and self._session.start_write(offset, data, ended)

    def submit(self) -> None:
        if self._session is not None:
            self._session.submit()

    def _on_batched_result(
        self,
        retry: Callable[[], Awaitable[Buffer | None]],
        done: CompletionCallback,
        result: Buffer,
        error: BaseException | None,
    ) -> None:
        """Pass on the result of a batched request, or run `retry` if the end of an epoch has interrupted it."""
        if isinstance(error, Fenced):
            self._tasks.spawn(_complete(retry, done))
        else:
            done(result, error)

    async def _run_in_any_session[T](self, request: Callable[[BlockVolume], Awaitable[T]]) -> T:
        """Run a request that needs no ownership, repeating it whenever its session ends."""
        while True:
            session = await self.wait_for_session()
            try:
                return await request(session)
            except CurveError:
                if not session.fenced:
                    raise

    async def _run_as_owner(self, request: Callable[[BlockVolume], Awaitable[None]], tenure: int) -> None:
        """Run a write or a discard. `tenure` is the value that `_tenure` had when the request arrived."""
        while True:
            session = await self.wait_for_session()
            # A write must not outlive the ownership under which it was issued, even if the node is the owner again.
            if self._is_explicit and not self._owned_since(session, tenure):
                raise PermissionDenied(
                    "cannot write to the shared volume: this node does not own it",
                    where=self.path,
                    todo=f"Take ownership first: curve volume acquire {shell_word(self.path)}",
                )
            if session.read_only:
                # Ownership is automatic here. Once it has been granted, the loop continues with a session that can
                # write.
                await self._take_turn(session)
                continue
            try:
                return await request(session)
            except CurveError:
                if not session.fenced:
                    raise

    # ---- Ownership

    def _owned_since(self, session: BlockVolume, tenure: int) -> bool:
        """Return whether this node has been the owner ever since `_tenure` had the value `tenure`."""
        return not session.read_only and tenure == self._tenure

    async def acquire(self, timeout: float) -> None:
        """Make this node the owner, and return when no write of the previous owner can be applied any more.

        Raises:
            FailedPrecondition: The volume has automatic ownership, so any node could take it back by writing.
            PermissionDenied: The attachment is read-only.
            DeadlineExceeded: `timeout` seconds have passed. The node may or may not have become the owner.
        """
        if not self._is_explicit:
            raise FailedPrecondition(
                "cannot acquire the volume: it has automatic ownership, so every node may write to it",
                where=self.path,
                todo="Use a StorageClass with `writeOwnership: explicit`, or attach it with `--shared explicit`",
            )
        try:
            async with asyncio.timeout(timeout), self._acquiring:
                while not await self._request_ownership(await self.wait_for_session()):
                    pass
                # The session of the new epoch opens only after all copysets have fenced the previous owner.
                await self.wait_for_session()
        except TimeoutError:
            raise DeadlineExceeded(
                f"cannot acquire the volume within {timeout:.0f} s; the previous owner may or may not be fenced",
                where=self.path,
                todo="Check `curve status`, and try again",
            ) from None

    async def _take_turn(self, session: BlockVolume) -> None:
        """Wait for the end of the owner's turn, then ask for ownership. Do nothing if `session` has ended by then."""
        async with self._acquiring:
            # Another write may have ended the session while this one waited for the lock.
            has_owner = holder_messages.is_held(self._volume)
            if not session.fenced and has_owner:
                # The owner's turn is counted from when this node opened its session in the owner's epoch.
                turn_ends_at = self._session_opened_at + MIN_TURN_SECONDS
                await asyncio.sleep(max(0.0, turn_ends_at - self._cluster.clock.monotonic()))
            if not session.fenced:
                await self._request_ownership(session)

    async def _request_ownership(self, session: BlockVolume) -> bool:
        """Ask the MDS for ownership in the epoch of `session`. Return False if the request must be repeated."""
        request = mds_pb2.AcquireVolumeRequest(
            volume_id=self._volume.id, epoch=session.epoch, node=self._attachment.node, host=self._cluster.host
        )
        try:
            await self._cluster.mds.namespace.AcquireVolume(request, timeout=OPEN_TIMEOUT)
        except Fenced:
            # The epoch has already ended. Give up its session, so that the request is repeated in the current one.
            session.abandon()
            return False
        except CurveError as error:
            # A rejected certificate may be about to be rotated.
            if not (error.retryable or isinstance(error, Unauthenticated)):
                raise
            await asyncio.sleep(_RETRY_SECONDS)
            return False
        # The change of the owner has started a new epoch, in which `_serve_epoch` opens the next session.
        session.abandon()
        return True

    # ---- Sessions

    async def wait_for_session(self) -> BlockVolume:
        """Wait until the volume is open in its latest known attachment epoch, and return that `BlockVolume`.

        Raise Fenced if this node's attachment has ended.
        """
        self.start()
        while self._final_error is None:
            if self._session is not None and not self._session.fenced:
                return self._session
            self._session_changed.clear()
            await self._session_changed.wait()
        raise self._final_error

    async def _follow_epochs(self) -> None:
        """Open one session after another until the attachment ends, and then report the volume as fenced."""
        await repeat("shared volume", self._serve_epoch, subject=self.path, interval=0, log=_log)
        for callback in self._fence_callbacks:
            callback()

    async def _serve_epoch(self) -> None:
        """Open a session in the current epoch, and wait until a change of the owner ends it."""
        session = await self._open_session()
        if session is None:
            raise StopRepeating
        self._switch_to(session)
        ended = asyncio.Event()
        session.on_fenced(ended.set)
        # An epoch may last indefinitely, so this wait must not count as a stuck background task.
        with idle():
            await ended.wait()

    def _switch_to(self, session: BlockVolume) -> None:
        """Make `session` the current one, close the previous one, and wake the requests that wait for a session."""
        was_owner = self.is_owner
        is_owner = not session.read_only
        if is_owner != was_owner:
            _log.info("ownership of a shared volume changed", volume=self.path, is_owner=is_owner)
        if self._session is not None:
            session.throttled_seconds = self._session.throttled_seconds
            self._tasks.spawn(self._session.close(grace=0.0))
        self._session = session
        self._session_opened_at = self._cluster.clock.monotonic()
        self._stall_reason = None
        if session.read_only:
            self._tenure += 1
        self._session_changed.set()

    async def _open_session(self) -> BlockVolume | None:
        """Open a session in the current epoch, with retries. Return None if the attachment has ended."""
        backoff = Backoff(0.01, 1.0)
        while True:
            try:
                self._volume, _ = await _find_attachment(self._cluster, self._volume.id, self._attachment.epoch)
                # Fenced means here that the epoch has ended since the lookup.
                with suppress(Fenced):
                    return await self._open_epoch(self._volume)
            except (Fenced, NotFound) as error:
                self._end(Fenced(error.what, where=self.path, todo="Detach the volume, and attach it again"))
                return None
            except CurveError as error:
                self._stall_reason = f"waiting for the MDS to reopen the volume: {error}"
            await asyncio.sleep(backoff.next())

    async def _open_epoch(self, volume: mds_pb2.Volume) -> BlockVolume:
        node = self._attachment.node
        open_volume = partial(
            BlockVolume.open, self._cluster, volume_id=volume.id, epoch=volume.epoch, shared_node=node
        )
        if volume.holder == holder_messages.for_node(node):
            # The MDS refuses if the owner is another machine with the same node name. This one is then a reader.
            with suppress(PermissionDenied):
                return await open_volume()
        return await open_volume(read_only=True)

    def _end(self, error: CurveError) -> None:
        self._final_error = self._final_error or error
        self._session_changed.set()


async def _find_attachment(
    cluster: Cluster, volume_id: int, epoch: int
) -> tuple[mds_pb2.Volume, mds_pb2.SharedAttachment]:
    # `in_use` says that this node has the volume attached, which makes the error retryable if etcd has lost its data.
    request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(id=volume_id), in_use=True)
    volume = (await cluster.mds.namespace.GetVolume(request, timeout=OPEN_TIMEOUT)).volume
    for attachment in volume.shared:
        if attachment.epoch == epoch:
            return volume, attachment
    raise Fenced(
        "this node's attachment of the shared volume was released or fenced",
        where=volume.path,
        todo="Attach the volume again",
    )


async def _complete(request: Callable[[], Awaitable[Buffer | None]], done: CompletionCallback) -> None:
    try:
        result = await request()
    except Exception as error:
        done(b"", error)
    else:
        done(result or b"", None)
