"""Derive the machines, sizes and speeds of a simulation run from its seed, so that every limit is sometimes reached.

`NOT_DRAWN` disables kinds of fault that the current code does not survive.
"""

import random
from typing import Any

from curve_storage.units import KiB, MiB

NOT_DRAWN: frozenset[str] = frozenset()
"""Disabled faults: names from `faults` or `persistent_faults`, "load while mending" or "builds"."""
FIXED_SEEDS = 1000
"""Tests that expect a certain course of a run, such as those of mutations, use seeds up to this one."""

LASTING = (
    "wrong clock", "broken link", "one-way link", "hanging disk", "slow disk for good", "failing disk", "machine away",
    "lost majority",
)  # fmt: skip


def drawn(kind: str) -> bool:
    return kind not in NOT_DRAWN


class RunParameters:
    """The parameters of one run, determined by its seed and focus.

    Attributes:
        lasting: Whether a single fault persists until the load ends, instead of a sequence of faults.
        focus: The kind of fault that a test wants to occur most, if any.
    """

    def __init__(self, seed: int, focus: str = "") -> None:
        rng = random.Random(f"draw {seed}")
        self.focus = focus
        self.lasting = rng.random() < 0.2
        if focus:
            self.lasting = focus in LASTING
        self.servers = 5 if self.lasting and rng.random() < 0.5 else rng.choice((3, 4, 4, 5))
        self.crowded = not self.lasting and (rng.random() < 0.35 or focus == "writes without space")
        """Whether the disks have enough space for the long-lived volumes but not for a flood of new chunks."""
        self.pool_files = 26 if self.crowded else rng.choice((32, 40))
        self.spare_files = (0, 2, 6) if self.crowded else (1000,)
        self.log_segments = rng.choice(((4,), (6, 12), (6, 12), (16,)))
        self.bulk = rng.choice((0.0, 0.05, 0.3))
        """The share of operations that are large writes, which fill the WAL."""
        self.consensus: dict[str, Any] = {
            "snapshot_bytes_per_second": rng.choice((200 * MiB, 200 * MiB, MiB, 128 * KiB)),
            "checkpoint_interval": rng.choice((60.0, 10.0, 2.0)),
            "checkpoint_bytes": rng.choice((256 * MiB, 256 * KiB)),
        }
        if focus == "lost majority":
            self.servers = 5
            self.log_segments = (4,)
            self.bulk = 0.3
        if focus == "full file system":
            self.log_segments = (4,)
            self.bulk = 0.3
        self.load_during_repair = drawn("load while mending") and rng.random() < 0.4
        """Whether clients keep running while the replicas recover."""
        self.mixed_builds = drawn("builds") and not self.lasting and (rng.random() < 0.15 or focus == "builds")
        if focus == "snapshots":
            self.mixed_builds, self.pool_files = False, self.pool_files + 10
        if focus in ("key rotations", "nearest reads"):
            self.mixed_builds = False
        self.grows = not (self.lasting or self.mixed_builds or self.crowded) and self.servers < 5 and rng.random() < 0.3
        """Whether a disk is added just before the faults, which then hit the creation of another copyset."""
        if focus == "copysets added":
            self.servers = 3
            self.mixed_builds = False
            self.grows = True
        self.encrypted = not self.mixed_builds and (focus == "key rotations" or (seed > FIXED_SEEDS and seed % 4 == 0))
        """Whether the volumes are encrypted, and the master key is rotated every few seconds."""
        self.nearest_reads = not self.mixed_builds and (
            focus == "nearest reads" or (seed > FIXED_SEEDS and seed % 3 > 0)
        )
        """Whether the clients read from the replicas on their nodes."""
        self.min_external_bytes = rng.choice((4 * KiB, 4 * KiB, 32 * KiB, 256 * KiB))
        """The size from which writes to unwritten blocks bypass the WAL. No write reaches the last choice."""

    def apply(self, world: Any) -> None:
        world.pool_files = self.pool_files
        world.spare_files = self.spare_files
        world.log_segments = self.log_segments
        world.mixed_builds = self.mixed_builds
        world.bulk = self.bulk
        world.nearest_reads = self.nearest_reads
        world.pool_grows = self.grows
        if self.encrypted:
            world.rotate_key()
        world.min_external_bytes = self.min_external_bytes
        if self.lasting:
            world.storm = False
            world.paces = (0.3, 1.0)

    def __str__(self) -> str:
        return ", ".join(f"{name}={value}" for name, value in vars(self).items())
