"""Decide which of a node's volume hosts is active. During a rolling update there are two, and one is on standby.

The hosts communicate only through locks on files in the root directory, so a host that dies leaves no stale state:

- `host.lock` is held by the active host.
- `willing.lock` shows that the active host steps down on request.
- `asking.lock` shows that a standby requests the active role.
- `leaving.lock` shows that the active host is stopping, so that a standby should request the role.

In a handover, the new host sets `asking.lock`. The active host notices that, releases `host.lock` and `willing.lock`,
and becomes the standby. It cannot take them back while the request is set. The new host takes both and clears its
request.

A host that allows handovers takes `willing.lock` before `host.lock`, and releases it after `host.lock`. A standby that
gets `willing.lock` but not `host.lock` has therefore found an active host that never steps down.
"""

import fcntl
import os
from pathlib import Path


class _FlagLock:
    """A file lock that serves as a flag: other processes can test it without acquiring it."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def _lockf(self, command: int) -> bool:
        try:
            os.lockf(self._descriptor, command, 0)
        except BlockingIOError, PermissionError:
            return False
        return True

    def try_set(self) -> bool:
        """Set the flag. Return False if another process has set it."""
        return self._lockf(os.F_TLOCK)

    def clear(self) -> None:
        """Clear the flag, if this process has set it."""
        self._lockf(os.F_ULOCK)

    def is_set_by_other(self) -> bool:
        return not self._lockf(os.F_TEST)


class ActiveHostLock:
    """The lock that makes a volume host the active one. Create one instance per process; methods raise OSError.

    With `allows_handover`, this host steps down when another host requests the lock.

    Attributes:
        holder_refuses_handover: Whether the last `try_acquire` found an active host that never steps down, because
            it does not allow handovers. This is meaningful only with `allows_handover`: any other host does not test
            `willing.lock`, and exits instead of waiting as a standby.
    """

    def __init__(self, root: Path, *, allows_handover: bool) -> None:
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._lock = os.open(root / "host.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._handover_allowed = _FlagLock(root / "willing.lock")
        self._handover_requested = _FlagLock(root / "asking.lock")
        self._leaving = _FlagLock(root / "leaving.lock")
        self._allows_handover = allows_handover
        self.holder_refuses_handover = False

    def try_acquire(self, *, request_handover: bool) -> bool:
        """Try to become the active host, and return whether that succeeded.

        With `request_handover`, the active host is asked to step down. Without it, that happens only if the active host
        has announced that it is stopping.
        """
        if request_handover or self._leaving.is_set_by_other():
            self._handover_requested.try_set()
        if self._handover_requested.is_set_by_other():
            # Another host has asked first.
            self.holder_refuses_handover = False
            return False
        if self._allows_handover and not self._handover_allowed.try_set():
            # The active host has `willing.lock`, so it steps down on request.
            self.holder_refuses_handover = False
            return False
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            # A host is active without `willing.lock`. Give that flag back, because only the active host may keep it.
            self._handover_allowed.clear()
            self.holder_refuses_handover = True
            return False
        self._handover_requested.clear()
        return True

    def is_handover_requested(self) -> bool:
        """Return whether this active host should step down now."""
        return self._allows_handover and self._handover_requested.is_set_by_other()

    def announce_leaving(self) -> None:
        """Announce that this active host is stopping, so that a standby requests the lock."""
        self._leaving.try_set()

    def release(self) -> None:
        """Release the lock, so that another host can become active."""
        self._leaving.clear()
        fcntl.flock(self._lock, fcntl.LOCK_UN)
        self._handover_allowed.clear()
