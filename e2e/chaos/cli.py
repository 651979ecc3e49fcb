"""Run the chaos test: `python -m e2e.chaos --minutes 60 [--seed N]`. See docs/development/testing.md."""

import argparse
import asyncio
import ctypes
import fcntl
import os
import random
import shutil
import signal
import sys
from pathlib import Path
from typing import TextIO

from curve_storage.errors import CurveError, FailedPrecondition, InUse
from e2e.chaos import cleanup
from e2e.chaos.report import Report
from e2e.chaos.run import Options, Run, passed, summary

_INTERVAL = 13.0
_NEW_MOUNTS = 0x20000
_NEW_NETWORK = 0x40000000
_RECURSIVE = 0x4000
_PRIVATE = 0x40000
_PROGRAMS = ("fio", "ip", "nft", "tc", "nsenter", "unshare", "mkfs.ext4", "e2fsck")


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m e2e.chaos", description=__doc__)
    parser.add_argument(
        "--minutes",
        type=float,
        default=60.0,
        help="minutes of fault injection, excluding startup and final verification",
    )
    parser.add_argument(
        "--seed", type=int, default=None, help="seed for the fault schedule and the data (default: random)"
    )
    parser.add_argument("--interval", type=float, default=_INTERVAL, help="average number of seconds between faults")
    parser.add_argument(
        "--dir", type=Path, default=Path("/var/tmp/curve-chaos"), help="working directory; its contents are deleted"
    )
    parser.add_argument(
        "--encrypted",
        action="store_true",
        help="encrypt the volumes, add an encrypted file system, and rotate their key",
    )
    parser.add_argument(
        "--all-features",
        action="store_true",
        help="use encryption, snapshots, backups and a standby site too, and look for leaks",
    )
    parser.add_argument("--keep", action="store_true", help="keep logs and data even if the run passes")
    parser.add_argument("--clean", action="store_true", help="only clean up after an earlier run")
    return parser


def _isolate() -> None:
    """Move this process, and thereby its future children, into new mount and network namespaces."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_NEW_MOUNTS | _NEW_NETWORK) or libc.mount(b"none", b"/", None, _RECURSIVE | _PRIVATE, None):
        raise FailedPrecondition(
            f"cannot create mount and network namespaces: {os.strerror(ctypes.get_errno())}", todo="Run as root"
        )


def _check_prerequisites() -> None:
    if os.geteuid() != 0:
        raise FailedPrecondition("chaos needs root: namespaces, mounts, loop devices", todo="Run it as root")
    missing = [program for program in _PROGRAMS if shutil.which(program) is None]
    if missing:
        raise FailedPrecondition(f"not installed: {', '.join(missing)}", todo="Run `make packages`")


def _lock_directory(directory: Path) -> TextIO:
    directory.mkdir(parents=True, exist_ok=True)
    lock = (directory / "lock").open("a")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise InUse(
            "another chaos run is using this directory",
            where=str(directory),
            todo="Wait for it to finish, or use --dir",
        ) from error
    return lock


async def _run(options: Options, report: Report) -> int:
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    interrupted = False

    def interrupt() -> None:
        """Cancel the run on the first signal only, so that the cleanup is not interrupted."""
        nonlocal interrupted
        if not interrupted:
            interrupted = True
            task.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, interrupt)
    run = Run(options, report)
    try:
        result = await run.execute()
    except asyncio.CancelledError:
        report.log("interrupted; everything was taken down")
        return 130
    for line in summary(result, options):
        print(line, flush=True)
    return 0 if passed(result) else 1


def _main() -> int:
    arguments = parser().parse_args()
    directory = arguments.dir.absolute()
    _check_prerequisites()
    lock = _lock_directory(directory)
    problems = cleanup.clean(directory, delete=True)
    if problems or arguments.clean:
        for problem in problems:
            print(problem, file=sys.stderr)
        return 1 if problems else 0
    # Children inherit this variable, which lets `cleanup` find them later.
    os.environ[cleanup.RUN_MARKER_VARIABLE] = str(directory)
    _isolate()
    seed = random.SystemRandom().randrange(2**32) if arguments.seed is None else arguments.seed
    flags = " --encrypted" * arguments.encrypted + " --all-features" * arguments.all_features
    print(f"seed {seed}: python -m e2e.chaos --minutes {arguments.minutes:g} --seed {seed}{flags}", flush=True)
    encrypted = arguments.encrypted or arguments.all_features
    options = Options(directory, arguments.minutes, seed, arguments.interval, encrypted, arguments.all_features)
    events = directory / "events.jsonl"
    report = Report(events, sys.stdout)
    try:
        code = asyncio.run(_run(options, report))
    finally:
        report.close()
    if code == 0 and not arguments.keep:
        cleanup.clean(directory, delete=True)
    else:
        print(f"logs and events stay in {directory} until the next run", flush=True)
        for disk in directory.glob("disks/*/backing"):
            disk.unlink()
    lock.close()
    return code


def main() -> None:
    try:
        code = _main()
    except CurveError as error:
        print(f"error: {error}", file=sys.stderr)
        code = 2
    sys.stdout.flush()
    # A normal exit would wait forever for threads that are stuck in I/O.
    os._exit(code)


if __name__ == "__main__":
    main()
