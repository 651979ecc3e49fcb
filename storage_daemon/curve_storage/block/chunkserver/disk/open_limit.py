"""Choose how many chunk files a chunkserver keeps open.

Opening a file takes a disk read, so ideally every file that is in use stays open. The disk's size then sets the number:
64 for each GiB. Only the process's file descriptors and its memory impose a lower limit.
"""

import os
import resource
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from curve_storage.units import KiB

# The memory that one open chunk file uses.
MEMORY_PER_FILE = 19 * KiB
_MIN_FILES = 16
_DESCRIPTOR_SHARE = 1 / 3
"""The limit can be exceeded by a quarter, and a checkpoint can hold as many closed files again. Connections get the
rest."""
_MEMORY_LIMIT_SHARE = 1 / 4
_MACHINE_MEMORY_SHARE = 1 / 100
"""The share of a machine's memory is small, because it may run a chunkserver for each of many disks, and other pods."""
_MEMORY_LIMIT_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


class ProcessLimits(NamedTuple):
    """What a process may use. Memory is in bytes, and `container_memory` is None if there is no such limit."""

    descriptors: int
    machine_memory: int
    container_memory: int | None


def process_limits() -> ProcessLimits:
    machine_memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    container_memory = None
    for name in _MEMORY_LIMIT_FILES:
        # Without a limit, the file is missing, or contains "max" or a huge number.
        with suppress(OSError, ValueError):
            if (limit := int(Path(name).read_text())) < machine_memory:
                container_memory = limit
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return ProcessLimits(descriptors, machine_memory, container_memory)


def open_file_limit(configured: int | None, limits: ProcessLimits) -> int:
    """Return the number of chunk files to keep open. A `configured` number replaces only the limit from the memory."""
    if configured is not None:
        files = configured
    elif limits.container_memory is not None:
        files = int(limits.container_memory * _MEMORY_LIMIT_SHARE) // MEMORY_PER_FILE
    else:
        files = int(limits.machine_memory * _MACHINE_MEMORY_SHARE) // MEMORY_PER_FILE
    if limits.descriptors != resource.RLIM_INFINITY:
        files = min(files, int(limits.descriptors * _DESCRIPTOR_SHARE))
    return max(_MIN_FILES, files)
