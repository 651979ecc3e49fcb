"""Protect a data process against deadlock and OOM kills under memory pressure.

To reclaim memory, the kernel writes dirty pages to the block device and waits for the process that serves it. That
process must therefore not depend on reclaim itself. It locks its memory, marks itself as an I/O flusher
(PR_SET_IO_FLUSHER) and exempts itself from the OOM killer.
"""

import ctypes
import os

_MCL_CURRENT = 1
_MCL_FUTURE = 2
_MCL_ONFAULT = 4
_PR_SET_IO_FLUSHER = 57
_PR_SET_NAME = 15
_libc = ctypes.CDLL(None, use_errno=True)


def set_process_name(name: str) -> None:
    """Set the process name that ps and top show. The kernel keeps only 15 characters."""
    _libc.prctl(_PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def protect_from_memory_pressure() -> list[str]:
    """Lock this process's memory, mark it as an I/O flusher and exempt it from the OOM killer.

    Returns a message for each step that failed, usually for lack of a capability.
    """
    missing = []
    if os.geteuid() != 0:
        # For other users, MCL_FUTURE would make allocations fail as soon as the process reaches RLIMIT_MEMLOCK.
        missing.append("memory is not locked: the process does not run as root")
    # MCL_ONFAULT locks pages only once they are used. Otherwise the whole stack of every thread would become resident.
    elif _libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT):
        missing.append(f"memory is not locked ({os.strerror(ctypes.get_errno())}): CAP_IPC_LOCK is missing")
    if _libc.prctl(_PR_SET_IO_FLUSHER, 1, 0, 0, 0):
        missing.append(f"not marked as I/O flusher ({os.strerror(ctypes.get_errno())}): CAP_SYS_RESOURCE is missing")
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write("-1000")
    except OSError as error:
        missing.append(f"not protected from the OOM killer ({error.strerror}): CAP_SYS_RESOURCE is missing")
    return missing
