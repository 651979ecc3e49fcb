"""Enter a cgroup and a network namespace, then exec a program.

    python -I -S launch.py [--cgroup PATH] [--netns FILE] -- PROGRAM [ARGUMENT ...]

The program is killed when its parent exits (PR_SET_PDEATHSIG), so no process of the test cluster outlives the
supervisor. This file is run by path and may use only the standard library.
"""

import argparse
import ctypes
import os
import signal
import sys
from pathlib import Path

CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1


def enter_cgroup(path: str, root: Path = Path("/sys/fs/cgroup")) -> None:
    """Move this process into the cgroup `path` in every hierarchy where it exists."""
    is_v2 = (root / "cgroup.controllers").exists()
    for hierarchy in [root] if is_v2 else root.iterdir():
        procs = hierarchy / path / "cgroup.procs"
        if procs.exists():
            procs.write_text("0")


def enter_netns(libc: ctypes.CDLL, file: str) -> None:
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    if libc.setns(descriptor, CLONE_NEWNET) != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error), file)
    os.close(descriptor)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--cgroup")
    parser.add_argument("--netns")
    parser.add_argument("--parent", type=int, help="PID of the parent; exit immediately if it has already exited")
    parser.add_argument("command", nargs="+")
    given = parser.parse_args()
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if given.parent is not None and os.getppid() != given.parent:
        sys.exit("launch: the parent process has exited")
    if given.cgroup:
        enter_cgroup(given.cgroup)
    if given.netns:
        enter_netns(libc, given.netns)
    os.execvp(given.command[0], given.command)


if __name__ == "__main__":
    main()
