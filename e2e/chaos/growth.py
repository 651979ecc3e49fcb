"""Sample the memory and the open descriptors of the daemons, and find those whose usage keeps growing.

Each process's samples are divided into three periods of equal length. The usage keeps growing if its median rises from
the first period to the second, and again from the second to the third. A single step, such as a cache that fills, or a
peak during a fault, does not count.

A busy daemon keeps tens of MiB of buffers for up to a minute, so most samples of its memory depend on its recent work.
Each period is therefore divided again, and the median is taken of the minima of those windows. The minimum of a whole
period would miss a leak that begins late, or whose memory a single fault frees.
"""

import itertools
import os
import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from curve_storage.units import KiB, MiB

MEMORY_TOLERANCE = 4 * MiB
DESCRIPTOR_TOLERANCE = 3
MIN_JUDGED_SECONDS = 1800.0
"""Over a shorter time, a process that is still warming up cannot be told from one that leaks."""
_PERIODS = 3
_WINDOWS_PER_PERIOD = 3


@dataclass(frozen=True)
class Sample:
    """The usage of a process at the monotonic time `at`. `memory` is its resident anonymous memory in bytes."""

    at: float
    memory: int
    descriptors: int


def take_sample(pid: int, now: float) -> Sample | None:
    """Return the usage of a process, or None if it has exited."""
    try:
        found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
        return Sample(now, int(found[1]) * KiB, len(os.listdir(f"/proc/{pid}/fd"))) if found else None
    except OSError:
        return None


@dataclass(frozen=True)
class Trend:
    """The median usage of one process in each of three periods, which together lasted `seconds`."""

    name: str
    seconds: float
    memory: tuple[int, ...]
    descriptors: tuple[int, ...]

    @property
    def keeps_growing(self) -> bool:
        return self.seconds >= MIN_JUDGED_SECONDS and (
            _always_rises(self.memory, MEMORY_TOLERANCE) or _always_rises(self.descriptors, DESCRIPTOR_TOLERANCE)
        )

    def __str__(self) -> str:
        memory = ", ".join(f"{each / MiB:.1f}" for each in self.memory)
        descriptors = ", ".join(map(str, self.descriptors))
        return f"{self.name} over {self.seconds / 60:.0f} minutes: {memory} MiB; {descriptors} descriptors"


def find_trend(name: str, samples: Sequence[Sample]) -> Trend | None:
    """Return the trend of one process's samples, or None if there are too few."""
    if len(samples) < _PERIODS:
        return None
    periods = _divide(samples, _PERIODS)
    return Trend(
        name,
        samples[-1].at - samples[0].at,
        tuple(map(_retained_memory, periods)),
        tuple(statistics.median_low(each.descriptors for each in period) for period in periods),
    )


def _divide(samples: Sequence[Sample], parts: int) -> list[Sequence[Sample]]:
    return [samples[len(samples) * n // parts : len(samples) * (n + 1) // parts] for n in range(parts)]


def _retained_memory(period: Sequence[Sample]) -> int:
    windows = _divide(period, _WINDOWS_PER_PERIOD)
    return statistics.median_low(min(each.memory for each in window) for window in windows if window)


def _always_rises(values: Sequence[int], tolerance: int) -> bool:
    return all(later - earlier > tolerance for earlier, later in itertools.pairwise(values))
