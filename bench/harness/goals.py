"""Performance goals and their evaluation."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Goal:
    """The acceptable and the target value of a measurement, in that measurement's unit."""

    acceptable: float
    aim: float


# The throughput of a volume as a fraction of the same job on the minimal three-way replicator.
OF_BASELINE = Goal(0.7, 0.9)
# The throughput of a loop device over FUSE as a fraction of the same job over NBD.
FUSE_OF_NBD = Goal(0.7, 0.9)

BASELINE_COMMIT = "d37afd9a"
"""The last commit before large data was written once and read directly. The next goals are multiples of its rates."""
LARGE_FILE_WRITES = 2.0
LARGE_FILE_READS = 1.5
RANDOM_READS = 3.5
UNWRITTEN_BLOCK_WRITES = 1.5
SMALL_REQUESTS = 1.25
NO_LOSS = 0.95

MAX_DISK_WRITES = 3.5
"""The bytes that all replicas together may write to disk for each byte of new data."""
MIN_SHARE_WITH_TLS = 0.7
"""The rate of large reads and writes in the TLS mode Encrypt, as a fraction of their rate in AuthenticateOnly."""
MIN_LARGE_SHARE_ENCRYPTED = 0.7
MIN_SMALL_SHARE_ENCRYPTED = 0.6
"""The rates of an encrypted file system for large and for small requests, as fractions of those of a plain one."""


def verdict(goal: Goal | None, value: float | None) -> str:
    """Rate a value where higher is better as "aim", "met" or "missed", or "" if there is nothing to compare."""
    if goal is None or value is None:
        return ""
    if value >= goal.aim:
        return "aim"
    return "met" if value >= goal.acceptable else "missed"


def verdict_for_upper_limit(goal: Goal, value: float) -> str:
    """Rate a value where lower is better as "aim", "met" or "missed"."""
    if value <= goal.aim:
        return "aim"
    return "met" if value <= goal.acceptable else "missed"
