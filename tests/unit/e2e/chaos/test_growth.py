"""The chaos test tells a daemon that leaks from one that warms up or has a peak."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from curve_storage.units import MiB
from e2e.chaos import growth

Usage = Callable[[int], tuple[int, int]]


def keeps_growing(usage: Usage, minutes: int = 45) -> bool:
    """Judge a process whose memory in MiB and whose descriptors are `usage(minute)`."""
    samples = [growth.Sample(60.0 * n, usage(n)[0] * MiB, usage(n)[1]) for n in range(minutes)]
    trend = growth.find_trend("daemon", samples)
    return trend is not None and trend.keeps_growing


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        pytest.param(lambda minute: (100 + minute // 2, 50), True, id="memory leak"),
        pytest.param(lambda minute: (100, 50 + minute // 3), True, id="descriptor leak"),
        pytest.param(lambda minute: (100 + minute + 300 * (minute % 4 == 0), 50), True, id="leak with peaks"),
        pytest.param(lambda minute: (100 + 10 * min(minute, 20), 50), False, id="cache that fills"),
        pytest.param(lambda minute: (100 + 5 * minute * (minute % 4 == 0), 50), False, id="peaks"),
        pytest.param(lambda minute: (100 + minute * (minute % 4 != 0), 50), False, id="buffers that are released"),
        pytest.param(lambda minute: (100 + minute // 2 + 50 * (minute % 4 != 0), 50), True, id="leak below buffers"),
        pytest.param(lambda minute: (100 + 2 * max(0, minute - 16), 50), True, id="leak that begins late"),
        pytest.param(lambda minute: (100 + minute % 40, 50), True, id="leak that a fault frees once"),
    ],
)
def test_only_lasting_growth_counts(usage: Usage, expected: bool) -> None:
    assert keeps_growing(usage) == expected


@pytest.mark.parametrize("minutes", [2, 10])
def test_short_life_is_not_judged(minutes: int) -> None:
    assert not keeps_growing(lambda minute: (100 * minute, 50), minutes)


def test_sample_counts_memory_and_descriptors(tmp_path: Path) -> None:
    before = growth.take_sample(os.getpid(), 0)
    with (tmp_path / "file").open("w"):
        ballast = b"x" * (64 * MiB)
        after = growth.take_sample(os.getpid(), 1)
    assert before and after
    assert after.memory - before.memory > len(ballast) / 2
    assert after.descriptors > before.descriptors
