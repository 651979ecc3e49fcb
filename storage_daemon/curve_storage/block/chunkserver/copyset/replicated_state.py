"""Decide the outcome of each committed command of a copyset, from tables that are the same on every replica.

A command is either refused or passed on to the replica's `files`. A refusal is a result and not an exception, because
it is the same on every replica and the log continues. A write, discard or deletion passes three checks, in this order:

1. `allocations`: the MDS must have assigned the chunk to the command's volume.
2. `layers`: the command must carry the volume's snapshot sequence number, `sn`, which each snapshot raises. A volume
   that has had snapshots or is a clone is *layered*: this table then also chooses the file for each write.
3. `writers`: the writer must not be fenced, and the request must be new. A *writer* is an (`epoch`, `generation`) pair,
   and a greater pair fences all lesser ones. `seq` numbers its requests, and a retry keeps its number. Requests below
   its low-water mark, `low`, can only be delayed duplicates.

While a volume is being restored, its *unrestored* blocks are still only in the backup, and FILL commands supply them.
These always go to the chunk's ordinary file, its *base*, and never to one of the *layers* above it, which hold writes
after a snapshot. A write or discard that changes the base also marks its blocks as restored, so that a later FILL does
not overwrite them.

A large payload may be *external*: a replica puts it into the base, instead of the log, when the entry is appended. If
the leader must later send that entry to a follower, it may no longer have all of the blocks. It then sends an
INCOMPLETE_WRITE or INCOMPLETE_FILL. The missing blocks count as bad until a later entry or a repair supplies them.
"""

from typing import Final

from curve_storage.block.chunkserver.copyset import commands, layer_commands
from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.commands import BlockRange
from curve_storage.block.chunkserver.copyset.holds import HeldResult, WriteHolds
from curve_storage.block.chunkserver.copyset.layer_stack import is_layer
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.copyset.replica_files import ReplicaFiles
from curve_storage.block.chunkserver.copyset.volume_cuts import old_sequence_error, unannounced_sequence_error
from curve_storage.block.chunkserver.copyset.writer_table import DELETED, WriteAdmission, WriterTable
from curve_storage.block.chunkserver.disk.block_bitmap import extents as extents_of
from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.errors import (
    Corruption,
    CurveError,
    FailedPrecondition,
    Fenced,
    PermissionDenied,
)
from curve_storage.telemetry import logs
from curve_storage.units import CHUNK_SIZE
from curve_storage.wire.messages import ALL_VOLUMES, ChunkMeta, Extent, VectorMeta

log: Final = logs.get("copyset")


class ReplicatedState:
    """The replicated tables of a copyset, and the commands that change them.

    Attributes:
        holds: Delays the replies to a volume's writes while a snapshot of a group of volumes is being taken.
        facts: The (version, description) of each volume, which the MDS stores here for a restore of its metadata.
        key_records: The wrapped key of each encrypted volume that has chunks here, for the same purpose.
    """

    def __init__(self) -> None:
        self.writers = WriterTable()
        self.allocations = AllocationTable()
        self.layers = LayerTable()
        self.holds = WriteHolds()
        self.facts: dict[int, tuple[int, bytes]] = {}
        self.key_records: dict[int, bytes] = {}

    def restore(self, meta: CopysetMeta) -> None:
        """Reset the tables to the checkpoint `meta`."""
        self.writers.restore(meta.writers)
        self.allocations.restore(meta.allocations)
        self.layers.restore(meta.layers)
        self.facts = dict(meta.facts)
        self.key_records = dict(meta.key_records)
        for volume, snapshots in self.layers.volumes.items():
            self.holds.set(volume, snapshots.hold_ms)

    def execute(
        self, files: ReplicaFiles, index: int, term: int, header: bytes, payload: memoryview
    ) -> HeldResult | CurveError | None:
        """Apply one command. Return None or the refusal, wrapped in a `HeldResult` if the reply must be delayed."""
        op = commands.operation(header)
        if op == commands.WRITEV:
            vector, extents = commands.parse_vector(header)
            refusal = self._write_vector(files, vector, extents, payload)
            return self.holds.wrap(vector.volume, refusal) if self.holds.active else refusal
        if op == commands.WRITE or op == commands.DISCARD or op == commands.DELETE or op == commands.INCOMPLETE_WRITE:
            meta = commands.parse_chunk_meta(header)
            refusal = self._mutate(files, index, term, header, meta, payload)
            return self.holds.wrap(meta.volume, refusal) if self.holds.active else refusal
        # The commands below can read or delete files, so the queued writes must have reached those files.
        files.flush_applied()
        if op in layer_commands.OPERATIONS:
            return layer_commands.apply(self, files, op, header, payload)
        if op == commands.FENCE:
            return self._fence(header)
        if op == commands.DELETE_VOLUME:
            return self._delete_volume(files, header, payload)
        if op == commands.FILL or op == commands.INCOMPLETE_FILL:
            return self._fill(files, index, term, header, payload)
        if op == commands.ALLOCATE or op == commands.ALLOCATE_UNRESTORED:
            self._allocate(header, payload, is_unrestored=op == commands.ALLOCATE_UNRESTORED)
            return None
        error = commands.unknown_command_error(header)
        log.error(
            "unknown Raft command; this replica stops applying entries until it is upgraded",
            group=files.chunks.group,
            what=error.what,
            hint=error.todo,
        )
        raise error

    # ---- The commands of writers

    def _mutate(
        self, files: ReplicaFiles, index: int, term: int, header: bytes, meta: ChunkMeta, payload: memoryview
    ) -> CurveError | None:
        """Apply a WRITE, INCOMPLETE_WRITE, DISCARD or DELETE command."""
        op = header[0]
        if not self.allocations.permits(meta.chunk, meta.volume):
            return self._not_allocated(meta.chunk, meta.volume, meta.epoch, meta.generation)
        layered = meta.sn != 0 or meta.volume in self.layers.volumes
        if layered and (refusal := self._check_sn(meta)) is not None:
            return refusal
        admission = self.writers.admit(meta.volume, meta.epoch, meta.generation, meta.seq, meta.low)
        if admission is not WriteAdmission.APPLY:
            # A *ticket* lets a mount make one write with a `seq` of the volume's writer. A duplicate normally succeeds
            # without effect. But a mount may repeat a ticket with other data, and must not get a receipt for that.
            if admission is not WriteAdmission.FENCED and commands.is_ticket_write(header):
                return used_ticket_error()
            return self._rejection_error(admission, meta.volume)
        if self.allocations.unrestored:
            # This marks the blocks as restored if the command changes the base. The leader has set the range of a
            # DELETE to the whole chunk.
            layer_commands.note_change(self, meta.chunk, meta.volume, mask_of(meta.offset, meta.length))
        if op == commands.WRITE:
            self._write(files, index, term, meta, payload, layered)
            return None
        # The remaining commands change the file at once, so the queued writes must go first.
        files.flush_applied()
        if op == commands.INCOMPLETE_WRITE:
            # A leader sends this in place of an old WRITE if it no longer has all of its blocks.
            self._write_incomplete(files, _range_of(meta), header, payload)
            return None
        offset, length = (0, CHUNK_SIZE) if op == commands.DELETE else (meta.offset, meta.length)
        if layered:
            self.layers.discard(files, meta.chunk, meta.volume, mask_of(offset, length))
        else:
            files.discard_in_file(meta.chunk, meta.volume, meta.sn, offset, length)
        return None

    def _write(
        self, files: ReplicaFiles, index: int, term: int, meta: ChunkMeta, payload: memoryview, layered: bool
    ) -> None:
        """Apply a WRITE that has passed all checks.

        If its payload is external, the data is in the chunk file already, and `files.payloads` has its checksums.
        """
        payloads = files.payloads
        if payloads.placed and (checksums := payloads.checksums(meta.chunk, index, term)):
            self._write_external(files, index, term, _range_of(meta), checksums)
        elif layered:
            self.layers.write(files, meta.chunk, meta.volume, meta.offset, payload)
        else:
            files.write_file(meta.chunk, meta.volume, meta.sn, meta.offset, payload)

    def _write_external(self, files: ReplicaFiles, index: int, term: int, write: BlockRange, checksums: bytes) -> None:
        sn = self._record_base_write(files, write)
        files.write_external(write, sn, checksums)
        files.payloads.on_applied(write.chunk, index, term)

    def _write_incomplete(self, files: ReplicaFiles, write: BlockRange, header: bytes, payload: memoryview) -> None:
        sn = self._record_base_write(files, write)
        files.write_incomplete(write, sn, commands.parse_missing_blocks(header), payload)

    def _record_base_write(self, files: ReplicaFiles, write: BlockRange) -> int:
        """Enter a write whose payload was external, here or on the leader, in the layer table. Return its `sn`.

        A payload becomes external only if it is certain to go to the chunk's ordinary file. Should that ever be wrong,
        the replica stops rather than change a snapshot.
        """
        if write.volume in self.layers.volumes:
            file = self.layers.record_write(files, write.chunk, write.volume, mask_of(write.offset, write.length))
            if file != write.chunk:
                raise _misplaced_payload_error(files, f"a snapshot has frozen the file of chunk {write.chunk}")
        return self.layers.sn_of(write.volume)

    def _write_vector(
        self, files: ReplicaFiles, meta: VectorMeta, extents: list[Extent], payload: memoryview
    ) -> CurveError | None:
        """Apply a batch of writes, each as if it had arrived alone.

        If any write is rejected, the first error is returned for the whole batch, and the client retries the writes
        individually.
        """
        volume = meta.volume
        epoch = meta.epoch
        generation = meta.generation
        sn = meta.sn
        low = meta.low
        writers = self.writers
        refusal: CurveError | None = None
        is_restoring = len(self.allocations.unrestored) > 0
        layered = sn != 0 or volume in self.layers.volumes
        if layered:
            # `_check_sn` adds the volume to the layer table. A writer must not be able to cause that in a copyset in
            # which its volume has no chunks.
            first_chunk, _seq, _offset, _length = extents[0]
            if not self.allocations.permits(first_chunk, volume):
                return self._not_allocated(first_chunk, volume, epoch, generation)
            if (outdated := self._check_sn(meta)) is not None:
                return outdated
        start = 0
        for chunk_id, seq, offset, length in extents:
            end = start + length
            if not self.allocations.permits(chunk_id, volume):
                refusal = refusal or self._not_allocated(chunk_id, volume, epoch, generation)
            elif (admission := writers.admit(volume, epoch, generation, seq, low)) is not WriteAdmission.APPLY:
                refusal = refusal or self._rejection_error(admission, volume)
            else:
                if is_restoring:
                    layer_commands.note_change(self, chunk_id, volume, mask_of(offset, length))
                if layered:
                    self.layers.write(files, chunk_id, volume, offset, payload[start:end])
                else:
                    files.write_file(chunk_id, volume, sn, offset, payload[start:end])
            start = end
        return refusal

    def _check_sn(self, meta: ChunkMeta | VectorMeta) -> CurveError | None:
        """Compare a mutation's snapshot sequence number with the volume's, and return the refusal if it is not valid.

        A lower number is refused, because a snapshot has frozen its writes. A higher one means that the writer has
        learned of a new snapshot from another copyset, and is adopted.

        This comes before the writer table notes the request, because the writer repeats a refused request with the new
        `sn` but the same `seq`, and that must not count as a duplicate.
        """
        if self.writers.is_fenced(meta.volume, meta.epoch, meta.generation):
            return fenced_error(meta.volume, self.writers.epoch(meta.volume))
        snapshots = self.layers.track(meta.volume)
        if meta.sn < snapshots.sn:
            return old_sequence_error(meta.volume, snapshots.sn)
        if meta.sn > snapshots.sn:
            # Each new number freezes the volume's chunks, which takes space, so writers may be only one number ahead of
            # the MDS. If the MDS has not announced the present number here yet, they are ahead already. The
            # leader's own check is not enough, because several requests may be proposed before one is applied.
            if snapshots.is_unannounced:
                return unannounced_sequence_error(meta.volume, meta.sn)
            snapshots.advance(meta.sn)
        return None

    def _not_allocated(self, chunk: int, volume: int, epoch: int, generation: int) -> CurveError:
        if self.writers.is_fenced(volume, epoch, generation):  # This includes the writer of a deleted volume.
            return fenced_error(volume, self.writers.epoch(volume))
        return not_allocated_error(chunk, volume)

    def _rejection_error(self, admission: WriteAdmission, volume: int) -> CurveError | None:
        """Return the error for a command that was not admitted, or None for a duplicate of an applied command."""
        if admission is WriteAdmission.ALREADY_APPLIED:
            return None
        if admission is WriteAdmission.FENCED:
            return fenced_error(volume, self.writers.epoch(volume))
        return FailedPrecondition(
            "the request's sequence number is below the writer's low-water mark",
            where=f"volume {volume}",
            todo="Ignore the request; it is a delayed duplicate",
        )

    # ---- The commands of the MDS and of restores

    def _fence(self, header: bytes) -> CurveError | None:
        volume, epoch = commands.parse_fence(header)
        if volume == ALL_VOLUMES:
            self.writers.fence_all(self.allocations.volumes.values(), epoch)
            return None
        known = self.writers.epoch(volume)
        self.writers.fence(volume, epoch)
        return fenced_error(volume, known) if epoch < known else None

    def _allocate(self, header: bytes, payload: memoryview, *, is_unrestored: bool) -> None:
        # This number orders the allocations of a chunk after a restore of the metadata.
        allocation_generation, pairs = commands.parse_allocate(header, payload)
        # A request that was delayed past the deletion of its volume must not leave entries behind.
        live = [(chunk, owner) for chunk, owner in pairs if self.writers.epoch(owner) != DELETED]
        self.allocations.add(live, is_unrestored, allocation_generation)
        # FILL commands bypass the layer table, so enter each base now, as visible to the volume and all its snapshots.
        for chunk, owner in live:
            self.writers.note_allocation(owner)
            if owner in self.layers.volumes and chunk in self.allocations.unrestored:
                self.layers.add_base(chunk, owner)

    def _delete_volume(self, files: ReplicaFiles, header: bytes, payload: memoryview) -> CurveError | None:
        # `expired` lists volumes that were deleted so long ago that the writer table may forget them.
        volume, chunk_ids, expired = commands.parse_delete_volume(header, payload)
        if self.layers.has_dependents(volume):
            return FailedPrecondition(
                "cannot delete the volume's chunks: clones still read from them",
                where=f"volume {volume}",
                todo="Flatten or delete its clones",
            )
        self.layers.delete_volume(files, volume)
        # The request must not be able to delete another volume's chunk, or a file that the layer table manages.
        is_foreign = self.allocations.is_foreign
        files.delete_files([chunk for chunk in chunk_ids if not (is_layer(chunk) or is_foreign(chunk, volume))])
        self.writers.delete(volume, expired)
        self.allocations.remove_volume(volume)
        self.facts.pop(volume, None)
        self.key_records.pop(volume, None)
        return None

    def _fill(
        self, files: ReplicaFiles, index: int, term: int, header: bytes, payload: memoryview
    ) -> CurveError | None:
        """Write data from a backup to those blocks of a range that are still unrestored."""
        write = commands.parse_fill(header)
        volume, chunk, offset, length = write
        if not self.allocations.permits(chunk, volume):
            return not_allocated_error(chunk, volume)
        blocks = self.allocations.mark_restored(chunk, mask_of(offset, length))
        checksums = files.payloads.checksums(chunk, index, term)
        if checksums or commands.operation(header) == commands.INCOMPLETE_FILL:
            # The payload was external, here or on the leader, which requires that the whole range is unrestored.
            if blocks != mask_of(offset, length):
                raise _misplaced_payload_error(files, f"some of its blocks in chunk {chunk} are restored already")
            if checksums:
                files.write_external(write, 0, checksums)
                files.payloads.on_applied(chunk, index, term)
            else:
                files.write_incomplete(write, 0, commands.parse_missing_blocks(header), payload)
            return None
        if not len(payload):
            # This stands for zeros. Unrestored blocks were never written, so they are zeros already.
            return None
        for start, size in extents_of(blocks):
            files.write_file(chunk, volume, 0, start, payload[start - offset : start - offset + size])
        return None


def _range_of(meta: ChunkMeta) -> BlockRange:
    return BlockRange(meta.volume, meta.chunk, meta.offset, meta.length)


def _misplaced_payload_error(files: ReplicaFiles, reason: str) -> Corruption:
    return Corruption(
        f"cannot apply the external payload of entry {files.applied + 1}: {reason}",
        where=str(files.path),
        todo="The replica must be rebuilt from its peers",
    )


def not_allocated_error(chunk: int, volume: int) -> PermissionDenied:
    """Build the error for a request that addresses a chunk which is not allocated to its volume."""
    return PermissionDenied(
        f"chunk {chunk} is not allocated to volume {volume} in this copyset",
        todo="Use only the chunks that the MDS has returned for the volume",
    )


def used_ticket_error() -> PermissionDenied:
    """Build the error for a write ticket whose sequence number has been applied before."""
    return PermissionDenied(
        "write refused: the ticket has been used or revoked", todo="Send the object to the object server"
    )


def fenced_error(volume: int, epoch: int) -> Fenced:
    """Build the error for a request from a writer that has been superseded."""
    return Fenced(
        f"a newer writer has the volume (epoch {epoch})" if epoch else "a newer writer has the volume",
        where=f"volume {volume}",
        todo="Stop using it here; it is attached elsewhere or was opened again",
    )
