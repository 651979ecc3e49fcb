"""How a data process behaves while its node shuts down.

systemd sends SIGTERM to all processes of all pods at once, and unmounts the file systems at the same time. The keeper
exits, so no successor can follow a data process. If that process exited too, the last writes of the applications would
fail. If it stayed after the network has gone, they would hang, and so would every unmount and sync. It therefore keeps
serving for as long as it is needed and useful (`ShutdownTimer`). Its exit then ends the FUSE connection, which fails
the remaining requests. Synced data is safe in any case, because a write is acknowledged only once it is replicated.
"""

import os
from contextlib import suppress

TIME_LIMIT = 30.0
"""The most seconds of service after SIGTERM. This is the default time that Kubernetes gives a pod to stop."""
STALL_LIMIT = 10.0
"""Seconds of stalled I/O after which the cluster counts as out of reach.

It covers the elections that follow when the node's own storage daemons stop.
"""
IDLE_LIMIT = 3.0
"""Seconds without a request after which a device that is not mounted counts as unused."""


class ShutdownTimer:
    """Decides when a data process that has received SIGTERM at the time `now` stops serving."""

    def __init__(self, now: float) -> None:
        self._started = self._last_needed = self._last_flowing = now

    def reason_to_stop(self, now: float, *, is_needed: bool, is_stalled: bool) -> str | None:
        """Update the shutdown timers, and return why the data process must stop, or None if it keeps serving."""
        if is_needed or is_stalled:
            self._last_needed = now
        if not is_stalled:
            self._last_flowing = now
        if now - self._last_needed >= IDLE_LIMIT:
            return "it is not in use"
        if now - self._last_flowing >= STALL_LIMIT:
            return f"its I/O has been stalled for {STALL_LIMIT:g} s"
        if now - self._started >= TIME_LIMIT:
            return f"it is still in use after {TIME_LIMIT:g} s"
        return None


def release_mounts_last() -> None:
    """Make the kernel close this process's /dev/fuse descriptor before it drops its mounts, even after SIGKILL.

    The last process of a container normally drops the container's mounts first. If one of them is the last mount of
    a file system on the process's own device, it waits forever for itself to answer the final writes. A descriptor of
    the mount namespace postpones that until all files are closed.
    """
    with suppress(OSError):
        # The descriptor is deliberately never closed.
        os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
