"""Give a node a root disk of its own: a file system in a sparse file.

The kubelet's eviction thresholds are shares of that disk, so they do not depend on how full the host's disk is.
"""

import os
from contextlib import suppress
from pathlib import Path

from curve_storage.units import GiB
from testkit.testcluster.command import CommandFailed, run
from testkit.testcluster.host.supervisor import with_parent

SIZE = 32 * GiB
"""Bytes of a root disk, in addition to the space that is requested for workloads."""


def create(file: Path, size: int, target: Path) -> None:
    """Create a file system of `size` bytes in `file`, and mount it at `target`. Unmounting frees its loop device."""
    for directory in (file.parent, target):
        directory.mkdir(parents=True, exist_ok=True)
    file.touch()
    os.truncate(file, size)
    # A sparse file reads as zeros, so nothing has to be initialized. `discard` returns freed space to the host.
    run([*with_parent(), "mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1", file])
    run([*with_parent(), "mount", "-t", "ext4", "-o", "loop,discard,noinit_itable", file, target])
    device = run(["findmnt", "--noheadings", "--output", "SOURCE", target]).strip()
    # This only avoids caching the data twice, and not every file system supports it.
    with suppress(CommandFailed):
        run(["losetup", "--direct-io=on", device])
