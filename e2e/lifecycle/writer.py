"""The verifying writer that runs in the workload pods. It uses only the standard library.

    python3 writer.py NAME OTHER KIND=DIRECTORY ...

In each directory it writes and syncs numbered records in a ring, and reads earlier ones back. In a shared directory it
also reads the records of the pod OTHER. A second ring is written once and verified at every start. Progress is logged
to the node's local disk as `TIME WORD NUMBER SECONDS TEXT` (see `write_log`).
"""

import mmap
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

NOTES = Path("/notes")
SLOTS = 24
BLOCK = 4096
STRIDE = 10 << 20
"""Bytes between slots. This spreads the slots over several chunks, so that every Raft leader serves some."""
FILE_SIZES = (3_000, 100_000, 600_000, 3_000, 3_000)
"""File sizes that cover all write paths: inline in the metaserver, in the write-behind journal, and direct upload."""


def record(name: str, number: int, size: int) -> bytes:
    return number.to_bytes(8) + random.Random(f"{name}{number}").randbytes(size - 8)


class Stopwatch:
    """Times one iteration. `longest` is the duration in seconds of its slowest step (one or a few I/O calls)."""

    def __init__(self) -> None:
        self.began = self._last = time.monotonic()
        self.longest = 0.0

    def step(self) -> None:
        """End the current step and start the next, with no gap between them."""
        before = self._last
        self._last = time.monotonic()
        self.longest = max(self.longest, self._last - before)


class Blocks:
    """A ring of records in one file, accessed with direct I/O. `block` selects this ring's block within each slot."""

    pause = 0.2

    def __init__(self, directory: Path, name: str, block: int = 0) -> None:
        self._name = f"{name}{block}"
        self._offset = block * BLOCK
        self._file = os.open(directory / name, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        os.posix_fallocate(self._file, 0, SLOTS * STRIDE)
        os.fsync(self._file)
        self._buffer = mmap.mmap(-1, BLOCK)

    def put(self, number: int, watch: Stopwatch) -> None:
        self._buffer[:] = record(self._name, number, BLOCK)
        os.pwrite(self._file, self._buffer, number % SLOTS * STRIDE + self._offset)
        os.fdatasync(self._file)
        watch.step()

    def get(self, slot: int) -> int:
        """Verify the record in a slot and return its number, or 0 if the slot is empty."""
        os.preadv(self._file, [self._buffer], slot * STRIDE + self._offset)
        found = self._buffer[:]
        number = int.from_bytes(found[:8])
        assert found == (record(self._name, number, BLOCK) if number else bytes(BLOCK)), f"slot {slot} is damaged"
        return number


class Files:
    """A ring of records with one file per slot, each replaced atomically by rename."""

    pause = 0.5

    def __init__(self, directory: Path, name: str) -> None:
        self._name = name
        self._folder = directory / name

    def _record(self, number: int) -> bytes:
        return record(self._name, number, FILE_SIZES[number % len(FILE_SIZES)])

    def put(self, number: int, watch: Stopwatch) -> None:
        self._folder.mkdir(exist_ok=True)
        with (self._folder / "new").open("wb") as file:
            watch.step()
            file.write(self._record(number))
            file.flush()
            os.fsync(file.fileno())
        watch.step()
        (self._folder / "new").rename(self._folder / str(number % SLOTS))
        directory = os.open(self._folder, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        watch.step()

    def get(self, slot: int) -> int:
        try:
            found = (self._folder / str(slot)).read_bytes()
        except FileNotFoundError:
            return 0
        number = int.from_bytes(found[:8])
        assert found == self._record(number), f"slot {slot} of {self._name} is damaged"
        return number


def check(found: int, slot: int, last: int) -> None:
    """Assert that a slot holds the expected record, given that `last` is the newest record in the ring."""
    wanted = max(0, last - (last - slot) % SLOTS)
    assert found == wanted, f"slot {slot} has record {found}, not {wanted}"


def verify_cold_ring(ring: Blocks | Files, *, new: bool) -> None:
    """Verify a ring that is written only once, writing it first if `new` is set.

    Data that is constantly overwritten would hide that a rebuild or a restore has lost old data.
    """
    for number in range(1, SLOTS + 1):
        if new:
            ring.put(number, Stopwatch())
        check(ring.get(number % SLOTS), number % SLOTS, SLOTS)


def work(name: str, other: str, kind: str, directory: Path, stop: threading.Event) -> None:
    notes = os.open(NOTES / f"{name}.{kind}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(word: str, number: int, seconds: float = 0.0, text: str = "") -> None:
        os.write(notes, f"{time.time():.3f} {word} {number} {seconds:.3f} {text}\n".encode())

    try:
        ring = Blocks(directory, name) if kind == "block" else Files(directory, name)
        numbers = [ring.get(slot) for slot in range(SLOTS)]
        last = max(numbers)
        for slot, number in enumerate(numbers):
            check(number, slot, last)
        verify_cold_ring(
            Blocks(directory, name, 1) if kind == "block" else Files(directory, f"{name}-cold"), new=not last
        )
        note("found", last)
        while not stop.is_set():
            watch, slot = Stopwatch(), random.randrange(SLOTS)
            last += 1
            ring.put(last, watch)
            check(ring.get(slot), slot, last)
            watch.step()
            if kind != "block":
                Files(directory, other).get(slot)
                watch.step()
            note("acknowledged", last, time.monotonic() - watch.began, f"{watch.longest:.3f}")
            stop.wait(ring.pause)
        note("ended", last)
    except (AssertionError, OSError) as error:
        note("failed", 0, text=repr(error))
        stop.set()


def main() -> None:
    name, other, *directories = sys.argv[1:]
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    threads = [
        threading.Thread(target=work, args=(name, other, kind, Path(directory), stop))
        for kind, directory in (each.split("=") for each in directories)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
