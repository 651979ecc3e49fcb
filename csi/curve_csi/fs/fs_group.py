"""`python regroup.py DIRECTORY GROUP` gives a volume to a pod's fsGroup, as the kubelet would with OnRootMismatch.

A directory is changed after all that it holds, and one that is right is not entered: so the usual start of a pod costs
one stat, and a run that was cut short goes on where it was. It runs as root while other pods may change the tree: so it
works on descriptors, and follows no symbolic link. It imports nothing of the product, to start quickly.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from contextlib import suppress

_GONE = (errno.ENOENT, errno.ESTALE)


def _mode(info: os.stat_result) -> int:
    return stat.S_IMODE(info.st_mode) | (0o2770 if stat.S_ISDIR(info.st_mode) else 0o660)


def command(root: str, group: str, *, root_only: bool) -> list[str]:
    """That runs `regroup` in a process of its own."""
    return [sys.executable, "-I", "-S", __file__, root, group, *["--root-only"] * root_only]


def regroup(root: str, group: int, *, root_only: bool = False) -> None:
    """Raises OSError."""
    # From the root down: a descriptor, and the names in it that are still to do (None: not looked at yet).
    way: list[tuple[int, list[str] | None]] = [(os.open(root, os.O_PATH | os.O_NOFOLLOW), None)]
    while way:
        descriptor, names = way[-1]
        path = f"/proc/self/fd/{descriptor}"
        try:
            if names:
                with suppress(FileNotFoundError):
                    way.append((os.open(names.pop(), os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor), None))
                continue
            info = os.fstat(descriptor)
            if not stat.S_ISLNK(info.st_mode) and (info.st_gid, stat.S_IMODE(info.st_mode)) != (group, _mode(info)):
                if names is None and stat.S_ISDIR(info.st_mode) and not root_only:
                    way[-1] = descriptor, os.listdir(path)
                    continue
                os.chown(path, -1, group)
                os.chmod(path, _mode(info))
        except OSError as error:
            if error.errno not in _GONE or len(way) == 1:
                raise
        os.close(way.pop()[0])


if __name__ == "__main__":
    regroup(sys.argv[1], int(sys.argv[2]), root_only="--root-only" in sys.argv[3:])
