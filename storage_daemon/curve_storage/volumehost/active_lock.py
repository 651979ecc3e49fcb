"""Which of a node's volume hosts acts. There are two while a pod is replaced: one acts, the other stands by.

All is said by locks on files of the root folder, so nothing stays of a host that has died.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path


class _Sign:
    """A lock that others can look at without taking it."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def _do(self, command: int) -> bool:
        try:
            os.lockf(self._descriptor, command, 0)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def show(self) -> bool:
        """False: another process shows it."""
        return self._do(os.F_TLOCK)

    def hide(self) -> None:
        self._do(os.F_ULOCK)

    def of_another(self) -> bool:
        return not self._do(os.F_TEST)


class Office:
    """One object for the life of a process. makes_way: this host gives the office up when it is asked. Raises OSError.

    stubborn: at the last `take` it was with a host that never does, such as one of an earlier version.
    """

    def __init__(self, root: Path, *, makes_way: bool) -> None:
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._lock = os.open(root / "host.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._willing, self._asking, self._leaving = (
            _Sign(root / f"{name}.lock") for name in ("willing", "asking", "leaving")
        )
        self._makes_way = makes_way
        self.stubborn = False

    def take(self, *, ask: bool) -> bool:
        """Whether this host acts from now on. ask: else the one that acts is to make way, as it is when it leaves."""
        if ask or self._leaving.of_another():
            self._asking.show()
        if self._asking.of_another() or (self._makes_way and not self._willing.show()):
            self.stubborn = False
            return False
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._willing.hide()
            self.stubborn = True
            return False
        self._asking.hide()
        return True

    def wanted(self) -> bool:
        """Whether the host that acts is to make way now."""
        return self._makes_way and self._asking.of_another()

    def announce_leaving(self) -> None:
        """By the host that acts: one that stands by is to ask."""
        self._leaving.show()

    def give_up(self) -> None:
        self._leaving.hide()
        fcntl.flock(self._lock, fcntl.LOCK_UN)
        self._willing.hide()
