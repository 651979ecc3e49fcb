"""Send a volume's chunk requests to the chunkservers.

A *mutation* is a write or a discard. It carries these numbers:

- The session's `epoch` and `generation` identify the writer, so that a copyset can reject one that has been fenced. The
  generation rises each time that the session is reopened at the MDS.
- `seq` numbers the mutations that are sent to one copyset. A retry keeps it, so the mutation is applied only once.
- `sn` is the volume's snapshot sequence number, which rises with each snapshot.

Copysets take a snapshot at slightly different times, and `sn` keeps it consistent across them. Suppose that copyset A
has taken it and B has not. A rejects a write with the old `sn` (OldSequence), and from then on the client sends the new
one to all copysets. When B sees that, it takes the snapshot before it applies the write. So if a write to A is not in
the snapshot, no write that follows it is in the snapshot either.
"""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from curve_storage.block.client.corruption import locate_corruption
from curve_storage.block.client.restore_waiter import RestoreWaiter
from curve_storage.block.client.session import VolumeSession
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, Buffer, CopysetClient, FailedAttempt
from curve_storage.client.sequence import RetryNumbering, SequenceAllocator
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Cancelled, Corruption, CurveError, Fenced, NotRestored, OldSequence
from curve_storage.telemetry import logs
from curve_storage.wire.channel import Reply
from curve_storage.wire.messages import CHUNK, ChunkMeta, MessageType

_OPERATION_NAMES: Final[dict[int, str]] = {
    MessageType.CHUNK_READ: "read",
    MessageType.CHUNK_WRITE: "write",
    MessageType.CHUNK_DISCARD: "discard",
    MessageType.READ_INDEX: "read",
}
_READ: Final = int(MessageType.CHUNK_READ)

_log: Final = logs.get("client")


class DataPath:
    """Encodes the chunk reads, writes and discards of one volume.

    `calls` sends and retries the requests, and records the error after which none can succeed.
    """

    def __init__(self, cluster: Cluster, session: VolumeSession, stall: StallMonitor, *, timeout: float | None) -> None:
        self._session = session
        self._sequences: dict[int, SequenceAllocator] = {}
        self.calls = CopysetClient(
            cluster, session, stall, timeout=timeout, operation_names=_OPERATION_NAMES, server_kind="chunkserver"
        )
        self.calls.on_fenced = self._handle_fenced
        self._restore = RestoreWaiter(cluster.mds, session, self.calls, stall)
        self.on_fenced: Callable[[Fenced], None] = lambda _error: None

    async def read(
        self, group: int, chunk: int, offset: int, length: int, failure: FailedAttempt | None = None
    ) -> memoryview:
        """Read a block-aligned range of a chunk. Blocks that are still in a backup are restored first.

        Raises:
            ChunkNotExist: The chunk was never written, so the range consists of zeros.
            CurveError: Corruption, or another error that `classify_error` does not retry.
        """
        # A volume can be used while it is being restored, and reading blocks that have not arrived raises NotRestored.
        try:
            return (await self.request(_READ, group, chunk, offset, length, b"", None, 0, failure)).payload
        except NotRestored:
            pass
        except Corruption as error:
            raise locate_corruption(error, self._session.where, chunk, offset, length) from error
        return await self._read_after_restore(group, chunk, offset, length)

    async def _read_after_restore(self, group: int, chunk: int, offset: int, length: int) -> memoryview:
        """Wait until the blocks are restored or known to be lost, and read them once more.

        Even lost blocks are worth reading, because they may have been overwritten since.
        """
        error_if_still_missing = await self._restore.wait(chunk, offset, length)
        with suppress(NotRestored):
            return (await self.request(_READ, group, chunk, offset, length, b"", None, 0)).payload
        raise error_if_still_missing

    async def mutate(
        self, kind: MessageType, group: int, chunk: int, offset: int, length: int, payload: Buffer
    ) -> None:
        """Apply a block-aligned write or discard exactly once. `payload` must not change until this returns."""
        sequence = self.sequence(group)
        seq = sequence.begin()
        try:
            await self.request(kind, group, chunk, offset, length, payload, sequence, seq)
        finally:
            sequence.end(seq)

    def delegate(self, group: int, chunk: int, offset: int, length: int) -> ChunkMeta:
        """Return the header, with a new sequence number, for a write that another client will send.

        The write counts as unfinished until the caller has either revoked it or passed that number to the `end` method
        of `sequence(group)`.
        """
        session = self._session
        sequence = self.sequence(group)
        seq = sequence.begin()
        return ChunkMeta(
            group, chunk, session.volume_id, session.epoch, session.generation, offset, length, session.sn, seq,
            sequence.low,
        )  # fmt: skip

    async def revoke(self, write: ChunkMeta) -> None:
        """Cancel a write that another client was allowed to send, by sending a discard with its sequence number.

        The copyset applies whichever of the two comes first. If the session has been reopened, the discard has a higher
        generation, and fences the write instead.
        """
        sequence = self.sequence(write.group)
        try:
            await self.request(
                MessageType.CHUNK_DISCARD, write.group, write.chunk, write.offset, write.length, b"", sequence,
                write.seq, is_delegated=True,
            )  # fmt: skip
        finally:
            sequence.end(write.seq)

    def sequence(self, group: int) -> SequenceAllocator:
        """Return the allocator of write sequence numbers for a copyset, which uses them to detect retried writes."""
        allocator = self._sequences.get(group)
        if allocator is None:
            allocator = self._sequences[group] = SequenceAllocator()
        return allocator

    def count_mutations(self) -> int:
        """Return a positive number that rises with every mutation that begins, or 0 while one is unfinished.

        The session reports it to the MDS, which recognizes an idle volume by a number that stays the same.
        """
        total = 1
        for sequence in self._sequences.values():
            if len(sequence):
                return 0
            total += sequence.next - 1
        return total

    def request(
        self,
        kind: int,
        group: int,
        chunk: int,
        offset: int,
        length: int,
        payload: Buffer,
        sequence: SequenceAllocator | None,
        seq: int,
        failure: FailedAttempt | None = None,
        is_delegated: bool = False,
    ) -> Coroutine[Any, Any, Reply]:
        """Return a coroutine that sends one chunk request to its copyset's leader, with retries.

        `sequence` and `seq` number a mutation, and are None and 0 for a read. `failure` is an earlier failed attempt at
        the same request, if any (see `CopysetClient.call`). `is_delegated` means that another client has `seq` too.
        """
        session = self._session
        attempts: RetryNumbering | None = None

        def pack(generation: int, failed: CurveError | None) -> bytes:
            """Build the header of one attempt. `failed` is the error of the previous attempt, if there was one."""
            nonlocal attempts, seq
            sn = low = 0
            if sequence is not None:
                if failed is not None:
                    # A mutation that was rejected for lack of space gets a new number, unless an earlier attempt may
                    # have been applied. It can wait for long, and its old number would keep `low` from advancing.
                    attempts = attempts or RetryNumbering(sequence, seq, may_be_applied=is_delegated)
                    seq = attempts.next_after(failed)
                    if isinstance(failed, OldSequence):
                        session.sn = max(session.sn, failed.sn)
                sn = session.sn
                # This is the lowest unfinished sequence number. The copyset may forget the mutations below it.
                low = sequence.low
            return CHUNK.pack(group, chunk, session.volume_id, session.epoch, generation, offset, length, sn, seq, low)

        expected_length = length if kind == _READ else ANY_LENGTH
        return self.calls.call(kind, group, pack, payload, length=expected_length, failure=failure)

    async def close(self) -> None:
        await self.calls.close(Cancelled("the volume is closed", where=self._session.where, todo="Open it again"))

    def _handle_fenced(self, error: Fenced) -> None:
        # The sessions of a shared volume end routinely, and are replaced.
        if not self._session.shared_node:
            _log.error(
                "another node has taken over the volume; further I/O fails",
                volume=self._session.where,
                error=str(error),
            )
        self.on_fenced(error)
