"""Flip bits in the files of one chunkserver, one kind of on-disk structure at a time."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.copyset.chunk_directory import PREFIX
from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.consensus.wal import record as log_record
from curve_storage.consensus.wal.record import HEADER_SIZE, RecordHeader, unpack_header
from curve_storage.replica_server.disk import identity
from curve_storage.system.mirrored_file import mirror_path
from curve_storage.units import BLOCK_SIZE


@dataclass(frozen=True)
class Flip:
    """The location of a flipped bit and the kind of structure that it hit."""

    kind: str
    path: Path
    offset: int


def flip(kind: str, path: Path, offset: int, rng: random.Random) -> Flip:
    with path.open("r+b", buffering=0) as file:
        file.seek(offset)
        (old,) = file.read(1)
        file.seek(offset)
        file.write(bytes([old ^ (1 << rng.randrange(8))]))
    return Flip(kind, path, offset)


class CorruptionInjector:
    """Corrupts the chunkserver directory `data`. Each flip method changes one bit and returns its location."""

    def __init__(self, data: Path, rng: random.Random) -> None:
        self.data = data
        self.rng = rng
        self._records: list[tuple[Path, int, RecordHeader]] = []

    def look(self) -> None:
        """Locate the log records before a round of flips, because corrupt headers would hide them."""
        self._records = self.records()

    def chunks(self) -> list[Path]:
        """Return the chunk files, those with the most written blocks first."""
        found = list((self.data / "copysets").glob(f"*/{PREFIX}*"))
        return sorted(found, key=lambda path: len(self._written(path)), reverse=True)

    def _written(self, path: Path) -> list[int]:
        with path.open("rb") as file:
            file.seek(chunk_file.HEADER_SIZE)
            table = memoryview(file.read(chunk_file.TABLE_SIZE)).cast("I")
        return [number for number, entry in enumerate(table) if entry]

    def records(self) -> list[tuple[Path, int, RecordHeader]]:
        """Return all log records, including those behind a header that an earlier round corrupted."""
        found = []
        earlier = {(file, offset): record for file, offset, record in self._records}
        for file in sorted((self.data / "log").glob("segment-*.log")):
            data = file.read_bytes()
            offset = 0
            while (record := unpack_header(data, offset) or earlier.get((file, offset))) is not None:
                found.append((file, offset, record))
                offset += record.length
        return found

    def _record(self, kind: int) -> tuple[Path, int, RecordHeader]:
        found = [one for one in self._records if one[2].type == kind]
        return found[len(found) // 2]

    # ---- chunk files

    def chunk_header(self) -> Flip:
        return flip("chunk header", self.chunks()[0], self.rng.randrange(560), self.rng)

    def chunk_table(self) -> Flip:
        path = self.chunks()[1]
        number = self.rng.choice(self._written(path))
        return flip("block checksum table", path, chunk_file.HEADER_SIZE + 4 * number, self.rng)

    def chunk_block(self) -> Flip:
        path = self.chunks()[2]
        number = self.rng.choice(self._written(path))
        where = chunk_file.DATA_START + number * BLOCK_SIZE + self.rng.randrange(BLOCK_SIZE)
        return flip("chunk block", path, where, self.rng)

    # ---- log

    def log_payload(self) -> Flip:
        path, offset, record = self._record(log_record.ENTRY)
        return flip("log record, payload", path, offset + HEADER_SIZE + record.data_length // 2, self.rng)

    def log_header(self) -> Flip:
        path, offset, _ = self._record(log_record.ENTRY)
        return flip("log record, header", path, offset + self.rng.randrange(HEADER_SIZE), self.rng)

    def hard_state(self) -> Flip:
        path, offset, _ = self._record(log_record.HARD)
        return flip("hard state", path, offset + 24, self.rng)

    def log_segment(self) -> Flip:
        path, offset, _ = self._record(log_record.SEGMENT)
        return flip("log segment header", path, offset + 12, self.rng)

    def log_tail(self) -> Flip:
        path, offset, _ = [one for one in self._records if one[2].type != log_record.BATCH][-1]
        return flip("log record, the last one", path, offset + self.rng.randrange(HEADER_SIZE), self.rng)

    # ---- small files

    def meta(self) -> Flip:
        path = self.chunks()[-1].with_name(checkpoint.FILE)
        return flip("checkpoint meta", path, self.rng.randrange(path.stat().st_size), self.rng)

    def identity(self) -> Flip:
        path = self.data / identity.FILE
        return flip("identity", path, self.rng.randrange(path.stat().st_size), self.rng)

    def identity_copy(self) -> Flip:
        path = mirror_path(self.data / identity.FILE)
        return flip("identity, copy", path, self.rng.randrange(path.stat().st_size), self.rng)

    def incarnation(self) -> Flip:
        path = self.data / "log" / "incarnation"
        return flip("incarnation", path, self.rng.randrange(path.stat().st_size), self.rng)

    def addresses(self) -> Flip:
        path = self.data / "addresses.json"
        return flip("addresses", path, self.rng.randrange(path.stat().st_size), self.rng)

    def pool(self) -> Flip:
        path = next(path for path in sorted((self.data / "pool").glob("*/*")) if path.is_file())
        return flip("pool file", path, self.rng.randrange(chunk_file.DATA_START), self.rng)

    def stopped(self) -> list[list[Callable[[], Flip]]]:
        """Return rounds of flips to apply while the chunkserver is stopped.

        One restart must cope with a whole round. The last round needs chunk files written by a checkpoint.
        """
        return [
            [self.log_payload, self.hard_state, self.identity_copy, self.addresses, self.pool],
            [self.log_header, self.log_segment, self.log_tail, self.identity, self.incarnation],
            [self.chunk_header, self.chunk_table, self.chunk_block, self.meta],
        ]

    def checkpointed(self) -> bool:
        return len(self.chunks()) >= 4 and bool(self._written(self.chunks()[3]))

    def running(self) -> list[Callable[[], Flip]]:
        """Return the flips to apply while the chunkserver is running."""
        return [self.chunk_header, self.chunk_table, self.chunk_block, self.log_payload, self.identity, self.pool]
