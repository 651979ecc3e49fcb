"""One claim rewrites a file at full speed in a small store, while a neighbour writes and verifies within its quota.

Both claims are written through the same mount, as on one node, and verified through another. All sizes are fractions of
the store's size.
"""

import errno
import os
import random
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from curve_storage.units import KiB, MiB

PATTERNS = ("whole", "shifted", "random", "rename")
_NEIGHBOUR_FILES = 24
_RANDOM_WRITE = 64 * KiB


def quotas_for(store_size: int) -> dict[str, int]:
    """Return the quota directories that `run` needs, with their limits in bytes."""
    return {"rewriter": store_size // 4, "neighbour": store_size // 2}


@dataclass
class Tally:
    """The bytes that a claim has written and synced, its ENOSPC errors, and the seconds of its slowest file write."""

    written: int = 0
    no_space: int = 0
    slowest: float = 0.0

    def write(self, path: Path, parts: Iterable[tuple[int, bytes]]) -> bool:
        """Write (offset, data) pairs to a file and sync it. Return False after ENOSPC."""
        started = time.monotonic()
        try:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
                size = 0
                for offset, data in parts:
                    done = 0
                    while done < len(data):
                        done += os.pwrite(file.fileno(), data[done:], offset + done)
                    size += done
                os.fsync(file)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self.no_space += 1
            return False
        self.written += size
        self.slowest = max(self.slowest, time.monotonic() - started)
        return True


@dataclass
class Outcome:
    """The result of `run`. `rewriter` has a tally for each pattern, and `wrong_files` counts failed verifications."""

    rewriter: dict[str, Tally] = field(default_factory=dict)
    neighbour: Tally = field(default_factory=Tally)
    wrong_files: int = 0


def run(mount: Path, other_mount: Path, store_size: int, seconds: float, report: Callable[[str], None]) -> Outcome:
    """Run the patterns in turn, for `seconds` in all.

    On a slow machine this takes longer, because the rewriter always writes as much as the store can hold.
    """
    outcome = Outcome()
    finished = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        neighbour = pool.submit(_write_and_verify, mount, other_mount, store_size // 64, outcome, finished)
        try:
            for pattern in PATTERNS:
                tally = outcome.rewriter[pattern] = Tally()
                started = time.monotonic()
                turn = 0
                while not neighbour.done() and (
                    time.monotonic() - started < seconds / len(PATTERNS)
                    or (tally.written < store_size // len(PATTERNS) and not tally.no_space)
                ):
                    _rewrite(mount / "rewriter" / "file", store_size // 32, pattern, turn := turn + 1, tally)
                report(
                    f"{pattern}: the rewriter wrote {tally.written // MiB} MiB in {time.monotonic() - started:.0f} s "
                    f"and got ENOSPC {tally.no_space} times"
                )
        finally:
            finished.set()
        neighbour.result()
    report(
        f"the neighbour wrote {outcome.neighbour.written // MiB} MiB; slowest file: {outcome.neighbour.slowest:.1f} s"
    )
    return outcome


def _rewrite(path: Path, size: int, pattern: str, turn: int, tally: Tally) -> None:
    rng = random.Random(turn)
    data = rng.randbytes(_RANDOM_WRITE if pattern == "random" else MiB)
    offsets = list(range(0, size, len(data)))
    if pattern == "random":
        offsets = [rng.randrange(size - len(data)) for _ in offsets]
    elif pattern == "shifted":
        # Each turn leaves a few bytes of the previous one visible, so only compaction can free the rest.
        offsets = [offset + turn * 17 % MiB for offset in offsets]
    target = path.with_suffix(".new") if pattern == "rename" else path
    if tally.write(target, ((offset, data) for offset in offsets)) and target != path:
        target.rename(path)


def _write_and_verify(mount: Path, other_mount: Path, size: int, outcome: Outcome, finished: threading.Event) -> None:
    """Fill three quarters of the quota with files of `size` bytes, and then keep overwriting the oldest."""
    seeds: dict[str, int] = {}

    def verify(name: str) -> None:
        outcome.wrong_files += (other_mount / name).read_bytes() != random.Random(seeds[name]).randbytes(size)

    turn = 0
    while turn < _NEIGHBOUR_FILES or not finished.is_set():
        name = f"neighbour/{turn % _NEIGHBOUR_FILES}"
        seeds.pop(name, None)
        if outcome.neighbour.write(mount / name, [(0, random.Random(turn).randbytes(size))]):
            seeds[name] = turn
            # The other files stay out of the second mount's cache, so that the final check reads them from the store.
            if turn % 2:
                verify(name)
        turn += 1
    for name in seeds:
        verify(name)
