"""Keep track of the other instances of the service, to which the active instance hands `transfers`.

The instances of the snapshotclone service elect an *active* one, which runs all backups and restores. The other
candidates are its *peers*. A *transfer* is one upload or download of a part of a backup, and is safe to repeat.

For each transfer, the caller uses `Peers.choose` to pick a peer or itself. The active instance limits each peer's
concurrent transfers (its *slots*) and bytes per second. A peer whose transfer fails is *suspended*, and gets no work
for a while. The caller then repeats the transfer itself. If that fails too, the peer was not at fault, and the caller
ends the suspension.
"""

import asyncio
from collections.abc import Collection

import msgspec

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import ignore_exception
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.clock import Clock
from curve_storage.coordination.election import EtcdElection
from curve_storage.errors import Aborted, CurveError, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.steps import transfers
from curve_storage.snapshotclone.steps.slots import TransferSlots, TransferState
from curve_storage.snapshotclone.store import format
from curve_storage.telemetry import logs, metrics

POLL_SECONDS = 5.0
MIN_SUSPENSION_SECONDS = 10.0
_SUSPENSION_FACTOR = 10
"""A suspension lasts this many times as long as the failed transfer, so a peer that hangs wastes little of the time."""

_shared = metrics.counter(
    "curve_snapshotclone_shared_transfers_total",
    "Transfers that the active instance has handed to another, which were done or failed",
    ("result",),
)
log = logs.get("snapshotclone")


class Peer:
    """Another instance of the service.

    Attributes:
        load: The number of transfers that are queued for it or running on it.
    """

    def __init__(self, address: str, config: SnapshotCloneConfig, clock: Clock) -> None:
        self.load = 0
        self._address = address
        self._clock = clock
        # The version and the backup target, on which both instances must agree. Each request carries them.
        self._setup = transfers.describe_setup(config)
        self._slots = TransferSlots(config.parallel_chunks)
        self._rate_limit = TokenBucket(config.bytes_per_second, clock.monotonic())
        # The peer is not an MDS. This client is used only for `call_instance`, which keeps a connection to any address
        # and follows renewed certificates.
        self._client = MdsClient([address], tls=config.tls)
        self._suspended_until = float("-inf")

    @property
    def is_suspended(self) -> bool:
        return self._clock.monotonic() < self._suspended_until

    def end_suspension(self) -> None:
        self._suspended_until = float("-inf")

    async def close(self) -> None:
        await self._client.close()

    async def perform[T](self, transfer: transfers.Transfer, result: type[T], size: int, state: TransferState) -> T:
        """Have this peer transfer `size` bytes within its limits. Raise CurveError if the result is not known.

        The reply is decoded as the type `result`. `state` says whether the backup or restore is urgent or slow, which
        affects when it gets a slot.
        """
        self.load += 1
        try:
            async with self._slots.hold(state, lambda: self._take_tokens(size)):
                # Another transfer may have failed while this one was queued.
                if self.is_suspended:
                    raise Aborted("the instance is suspended", where=self._address)
                return await self._call(transfer, result)
        finally:
            self.load -= 1

    def _take_tokens(self, size: int) -> float:
        """Count `size` bytes against the rate limit, and return the seconds to wait before sending them."""
        return 0.0 if self.is_suspended else self._rate_limit.take(size, self._clock.monotonic())

    async def _call[T](self, transfer: transfers.Transfer, result: type[T]) -> T:
        request = pb.TransferRequest(setup=self._setup, transfer=msgspec.msgpack.encode(transfer)).SerializeToString()
        started = self._clock.monotonic()
        try:
            decoded = format.decode(pb.TransferReply.FromString(await self._send(request)).result, result)
        except CurveError as error:
            now = self._clock.monotonic()
            seconds = max(MIN_SUSPENSION_SECONDS, _SUSPENSION_FACTOR * (now - started))
            self._suspended_until = max(self._suspended_until, now + seconds)
            _shared.labels("failed").inc()
            log.warning(
                "a transfer failed on another instance; repeating it here and pausing the use of that instance",
                instance=self._address,
                seconds=round(seconds),
                error=error.what,
            )
            raise
        _shared.labels("done").inc()
        return decoded

    async def _send(self, request: bytes) -> bytes:
        # When `Peers.update` closes the connection, gRPC cancels the call. The call runs in a separate task, so that
        # the caller gets Unavailable instead of being cancelled too.
        call = asyncio.ensure_future(
            self._client.call_instance(self._address, transfers.METHOD, request, transfers.TIMEOUT_SECONDS)
        )
        call.add_done_callback(ignore_exception)
        try:
            await asyncio.wait([call])
        finally:
            call.cancel()
        if call.cancelled():
            raise Unavailable("the connection was closed during the transfer", where=self._address)
        return call.result()


class Peers:
    """The other instances that are running.

    Attributes:
        own_load: The number of transfers that could have gone to a peer, and are queued or running on this instance.
        completed: The number of transfers that peers have completed.
    """

    def __init__(self, config: SnapshotCloneConfig, clock: Clock) -> None:
        self.own_load = 0
        self.completed = 0
        self._config = config
        self._clock = clock
        self._by_address: dict[str, Peer] = {}

    async def follow(self, election: EtcdElection) -> None:
        """Use the other candidates of the election as they come and go, until cancelled."""

        async def update_once() -> None:
            await self.update([each.value for each in await election.candidates() if each.value])

        await repeat(
            "peers",
            update_once,
            interval=POLL_SECONDS,
            log=log,
            failure="cannot list the instances of the service; will retry",
        )

    async def update(self, addresses: Collection[str]) -> None:
        """Use the instances at these addresses from now on. This instance's own address is ignored."""
        for address in addresses:
            if address not in self._by_address and address != self._config.advertise:
                self._by_address[address] = Peer(address, self._config, self._clock)
        # Closing the connection ends the transfers of an instance that has lost its lease, without a timeout.
        for address in [each for each in self._by_address if each not in addresses]:
            await self._by_address.pop(address).close()

    async def close(self) -> None:
        await self.update(())

    @property
    def capacity(self) -> int:
        """The number of transfers that this instance and its usable peers together run at a time."""
        return self._config.parallel_chunks * (1 + len(self._list_usable()))

    def choose(self) -> Peer | None:
        """Return the peer with the lowest load, or None if this instance has less to do than any."""
        peer = min(self._list_usable(), key=lambda each: each.load, default=None)
        return peer if peer is not None and peer.load <= self.own_load else None

    def _list_usable(self) -> list[Peer]:
        return [each for each in self._by_address.values() if not each.is_suspended]
