"""Read the scheduling state of the threads that send FUSE requests. See proc_pid_stat(5) and sched-stats.rst.

FUSE does not report when a thread has processed a reply, so `fs.mount.pending_replies` infers it: the thread has gone
to sleep, has exited, or has used enough CPU time.
"""

import os
from pathlib import Path

# Positions among the fields of /proc/PID/stat that follow the name.
_USER_TICKS = 11
_SYSTEM_TICKS = 12


def cpu_time_if_runnable(tid: int) -> float | None:
    """Return the seconds of CPU time that a thread has used, or None if it is sleeping or has exited."""
    directory = Path(f"/proc/{tid}/task/{tid}")
    try:
        # The thread's name precedes these fields, and can contain any character.
        fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
        if fields[:1] != [b"R"]:
            return None
        if (exact := directory / "schedstat").exists():
            # The first field is the CPU time in nanoseconds.
            return int(exact.read_bytes().split()[0]) / 1e9
    except FileNotFoundError, ProcessLookupError:
        return None
    # These two fields count in steps of 10 ms, so progress is noticed later.
    return (int(fields[_USER_TICKS]) + int(fields[_SYSTEM_TICKS])) / os.sysconf("SC_CLK_TCK")
