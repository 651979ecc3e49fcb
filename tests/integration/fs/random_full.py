"""Write from two mounts to a claim or object store that is often full, and check that no write is lost silently.

Usage: random_full.py SEED MOUNT MOUNT claim|store

In a full claim (a directory with a quota), a write either fails with ENOSPC or survives. A full object store is noticed
only after `write` has returned, so an accepted write may be lost, but then `fsync` must fail, even through a later
descriptor. Data that was rejected or reported as lost must never appear afterwards.
"""

import errno
import os
import random
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.integration.fs.random_io import READ_MODES, assert_same, opened, read_file, report, steps

FILES = ("a", "b", "c", "d")
SIZES = (100, 5000, 70_000, 300_000, 600_000)
ENDINGS = ("fsync", "close", "killed")


def write_and_end(path: Path, flags: int, offset: int, data: bytes, ending: str) -> tuple[int, bool]:
    """Writes in a child process. Returns how many bytes were accepted, and whether its `fsync` failed."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            descriptor = os.open(path, os.O_WRONLY | flags)
            accepted = 0
            failed = False
            try:
                accepted = os.pwrite(descriptor, data, offset)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
            if ending == "fsync":
                failed = not syncs(descriptor)
            if ending != "killed":
                with suppress(OSError):  # Like a shell, this program ignores the result of close.
                    os.close(descriptor)
            os.write(writer, b"%d %d" % (accepted, failed))
        except OSError as error:
            report("unexpected error:", error)
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.close(writer)
    os.waitpid(child, 0)
    with open(reader, "rb") as results:
        count, failure = results.read().split()
    return int(count), failure == b"1"


def syncs(descriptor: int) -> bool:
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EIO):
            raise
        return False
    return True


def syncs_later(path: Path) -> bool:
    descriptor = os.open(path, os.O_WRONLY)
    try:
        return syncs(descriptor)
    finally:
        with suppress(OSError):
            os.close(descriptor)


def main(seed: int, mounts: list[Path], what: str) -> None:
    rng = random.Random(seed)
    contents = dict.fromkeys(FILES, b"")
    for name in FILES:
        (mounts[0] / name).touch()

    def check(name: str) -> None:
        for mount in rng.sample(mounts, 2):
            assert_same(read_file(mount / name, rng.choice(READ_MODES)), contents[name], mount / name)

    def empty(side: int, name: str) -> None:
        report(f"mount {side}: truncate {name}")
        with opened(mounts[side] / name, os.O_WRONLY | os.O_TRUNC) as descriptor:
            os.fsync(descriptor)
        contents[name] = b""

    for _ in steps():
        side = rng.randrange(2)
        name = rng.choice(FILES)
        path = mounts[side] / name
        old = contents[name]
        if rng.random() < 0.1:
            empty(side, name)
            continue
        flags = rng.choice((0, 0, 0, os.O_DIRECT, os.O_APPEND))
        ending = rng.choice(ENDINGS)
        offset = len(old) if flags == os.O_APPEND else rng.choice((len(old), rng.randint(0, len(old))))
        data = rng.randbytes(rng.choice(SIZES[:-1] if flags == os.O_APPEND else SIZES))
        with ExitStack() as stack:
            if has_reader := rng.random() < 0.5:
                stack.enter_context(opened(path, os.O_RDONLY))
            report(f"mount {side}: write {name} {offset}+{len(data)}, flags {flags:o}, {ending}, reader {has_reader}")
            accepted, lost = write_and_end(path, flags, offset, data, ending)
            lost = not syncs_later(path) or lost
            if lost or accepted < len(data):
                report(f"no space: {accepted} bytes accepted, fsync {'failed' if lost else 'succeeded'}")
            if lost:
                assert what == "store", "an acknowledged write was lost instead of failing with ENOSPC"
                # The job is repeated on the other mount, while the reader still has the file open.
                empty(1 - side, name)
            else:
                contents[name] = old[:offset] + data[:accepted] + old[offset + accepted :]
            check(name)
        check(rng.choice((name, rng.choice(FILES))))
    for name in FILES:
        check(name)


if __name__ == "__main__":
    main(int(sys.argv[1]), [Path(sys.argv[2]), Path(sys.argv[3])], sys.argv[4])
