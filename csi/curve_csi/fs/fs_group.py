"""Apply a pod's fsGroup to a volume, like the kubelet with OnRootMismatch: `python fs_group.py GROUP DIRECTORY`.

A directory is changed after its contents, and one that is already correct is not entered. A normal pod start therefore
costs one stat call, and an interrupted run resumes where it stopped.

The program runs as root while other pods may modify the tree, so it works on descriptors and never follows symbolic
links. It imports only the standard library, so it starts quickly.
"""

import errno
import os
import stat
import sys
from contextlib import suppress

_GONE = (errno.ENOENT, errno.ESTALE)


def _mode(info: os.stat_result) -> int:
    """Return a file's mode with read and write access for owner and group. A directory also gets search and setgid."""
    return stat.S_IMODE(info.st_mode) | (0o2770 if stat.S_ISDIR(info.st_mode) else 0o660)


def command(group: int, *, root_only: bool) -> list[str]:
    """Return the command that applies a pod's fsGroup to the directory that is added as its last argument."""
    options = ["--root-only"] if root_only else []
    return [sys.executable, "-I", "-S", __file__, *options, str(group)]


def apply_fs_group(root: str, group: int, *, root_only: bool = False) -> None:
    """Set the group and the group permissions of the tree at `root`, or of `root` alone. Raises OSError."""
    # The stack holds, from the root down, each descriptor and its remaining names (None if it has not been listed yet).
    stack: list[tuple[int, list[str] | None]] = [(os.open(root, os.O_PATH | os.O_NOFOLLOW), None)]
    while stack:
        descriptor, names = stack[-1]
        # An O_PATH descriptor cannot be listed or changed directly. This path leads to the same file, whatever has
        # happened to its name since.
        path = f"/proc/self/fd/{descriptor}"
        try:
            if names:
                with suppress(FileNotFoundError):
                    stack.append((os.open(names.pop(), os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor), None))
                continue
            info = os.fstat(descriptor)
            if not stat.S_ISLNK(info.st_mode) and (info.st_gid, stat.S_IMODE(info.st_mode)) != (group, _mode(info)):
                # A directory comes here twice: first to be listed, and then, with no names left, to be changed.
                if names is None and stat.S_ISDIR(info.st_mode) and not root_only:
                    stack[-1] = descriptor, os.listdir(path)
                    continue
                os.chown(path, -1, group)
                os.chmod(path, _mode(info))
        except OSError as error:
            # Other pods may delete files during the walk. Only the root must exist.
            if error.errno not in _GONE or len(stack) == 1:
                raise
        os.close(stack.pop()[0])


if __name__ == "__main__":
    apply_fs_group(sys.argv[-1], int(sys.argv[-2]), root_only="--root-only" in sys.argv[1:-2])
