"""Programs that use the same files concurrently and check data as soon as they read it.

Usage: random_concurrent.py SEED ROLE MOUNT LOCAL

Writers may be killed at any time and restarted with another seed. LOCAL is a directory on the local disk in which they
record what the file system has acknowledged.
"""

import fcntl
import os
import random
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.integration.fs.random_io import (
    PAGE,
    READ_MODES,
    assert_same,
    locked,
    opened,
    read_file,
    read_flags,
    read_from,
    report,
    steps,
)

LOGS = ("shared.log", "single.log", "extended.log")
"""Appended to from both mounts, appended to from one mount, and extended from one mount without O_APPEND."""
LOCK_PROTOCOLS = ("flock", "fcntl", "other-file", "rename", "removable")
TABLE = bytes(random.Random(0).choices(range(1, 16), k=64 * PAGE))
"""The low four bits of each byte of the file `table`. The high four bits change with every overwrite."""
LOW_BITS = bytes(value & 15 for value in range(256))


def prepare(mount: Path, local: Path) -> None:
    for name in LOGS:
        (mount / name).touch()
    (mount / "table").write_bytes(TABLE)
    for protocol in LOCK_PROTOCOLS:
        (mount / protocol).write_bytes(b"%12d" % 0)
        (local / protocol).write_bytes(b"%12d %12d" % (0, 0))


def line(writer: int, number: int) -> bytes:
    rng = random.Random(f"{writer} {number}")
    return f"{writer} {number} {rng.randbytes(rng.choice((10, 30, 300, 3000))).hex()}\n".encode()


class LogChecker:
    """Checks that a log consists of whole lines, and that each writer's lines appear once and in order."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.offset = 0
        self.counts: dict[int, int] = {}
        self.incomplete = b""

    def feed(self, data: bytes) -> None:
        what = f"{self.name} after offset {self.offset}"
        assert b"\0" not in data, f"corrupt: {data.count(0)} of {len(data)} bytes are NUL in {what}"
        self.offset += len(data)
        *lines, self.incomplete = (self.incomplete + data).split(b"\n")
        for found in lines:
            writer = int(found.split()[0])
            assert_same(found + b"\n", line(writer, self.counts.get(writer, 0)), what)
            self.counts[writer] = self.counts.get(writer, 0) + 1


def append(seed: int, mount: Path, local: Path, name: str) -> None:
    rng = random.Random(seed)
    with (
        opened(mount / name, os.O_WRONLY | os.O_APPEND) as log,
        opened(local / f"{name}.{seed}", os.O_WRONLY | os.O_CREAT) as record,
    ):
        for number in steps():
            data = line(seed, number)
            report("append line", number, "to", name)
            assert os.writev(log, [data[:9], data[9:]]) == len(data)
            os.pwrite(record, b"%12d" % (number + 1), 0)
            time.sleep(rng.uniform(0, 0.03))


def extend(seed: int, mount: Path, local: Path) -> None:
    rng = random.Random(seed)
    for number in steps():
        flags = rng.choice((0, os.O_DIRECT, os.O_SYNC))
        data = line(seed, number)
        report("write line", number, "with flags", oct(flags))
        with opened(mount / "extended.log", os.O_WRONLY | flags) as log:
            assert os.pwrite(log, data, os.fstat(log).st_size) == len(data)
        (local / f"extended.log.{seed}").write_text(str(number + 1))
        time.sleep(rng.uniform(0, 0.03))


def overwrite(seed: int, mount: Path) -> None:
    rng = random.Random(seed)
    for number in steps():
        flags = rng.choice((0, os.O_DIRECT))
        offset = rng.randrange(len(TABLE))
        size = rng.choice((9, PAGE, 30_000))
        report(f"overwrite {offset}+{size} with flags {flags:o}")
        with opened(mount / "table", os.O_WRONLY | flags) as table:
            os.pwrite(table, bytes(value | number % 16 << 4 for value in TABLE[offset : offset + size]), offset)
        time.sleep(rng.uniform(0, 0.1))


def follow(seed: int, mount: Path, mode: str) -> None:
    """Follows every log through a descriptor that stays open, and reads the table while it is overwritten."""
    rng = random.Random(seed)
    logs = {os.open(mount / name, read_flags(mode)): LogChecker(name) for name in LOGS}
    for number in steps():
        for descriptor, checker in logs.items():
            if data := read_from(descriptor, mode, checker.offset):
                report(f"read {checker.name} {checker.offset}+{len(data)}")
                checker.feed(data)
        if number % 50 == 0:
            assert_same(read_file(mount / "table", mode).translate(LOW_BITS), TABLE, "the table")
        time.sleep(rng.uniform(0, 0.03 if mode == "direct" else 0.005))


@contextmanager
def removable_lock(path: Path) -> Iterator[None]:
    """Holds a lock file that its holder removes. A waiter that gets the lock of a removed file tries again."""
    while True:
        with locked(path) as descriptor:
            current = False
            with suppress(FileNotFoundError):
                current = os.stat(path).st_ino == os.fstat(descriptor).st_ino
            if current:
                yield
                path.unlink()
                return


def increment(mount: Path, record: int, protocol: str, rng: random.Random) -> None:
    """Increments a counter under a lock. `record` is a local file with the range of values that it may have."""
    path = mount / protocol
    with ExitStack() as stack:
        if protocol in ("flock", "fcntl"):
            counter = stack.enter_context(locked(path, fcntl.flock if protocol == "flock" else fcntl.lockf))
        else:
            lock = removable_lock if protocol == "removable" else locked
            stack.enter_context(lock(mount / f"{protocol}.lock"))
            counter = stack.enter_context(opened(path, os.O_RDWR))
        try:
            fcntl.lockf(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AssertionError(f"the {protocol} lock was granted twice") from None
        value = int(os.pread(counter, 100, 0))
        low, high = map(int, os.pread(record, 100, 0).split())
        assert low <= value <= high, f"the {protocol} counter is {value}, but {low} was acknowledged"
        os.pwrite(record, b"%12d %12d" % (value, value + 1), 0)
        if protocol == "rename":
            (mount / "rename.new").write_bytes(b"%12d" % (value + 1))
            os.rename(mount / "rename.new", path)
        else:
            os.pwrite(counter, b"%12d" % (value + 1), 0)
        os.pwrite(record, b"%12d %12d" % (value + 1, value + 1), 0)
        fcntl.lockf(record, fcntl.LOCK_UN)
        if protocol in ("flock", "fcntl") and rng.random() < 0.5:
            (fcntl.flock if protocol == "flock" else fcntl.lockf)(counter, fcntl.LOCK_UN)


def count(seed: int, mount: Path, local: Path) -> None:
    rng = random.Random(seed)
    # These have the lowest descriptors, so a killed process releases their locks before those in the mount.
    records = {protocol: os.open(local / protocol, os.O_RDWR) for protocol in LOCK_PROTOCOLS}
    for _ in steps():
        protocol = rng.choice(LOCK_PROTOCOLS)
        # A replaced file that is still open stays in the mount's cache under its old name.
        with opened(mount / "rename", os.O_RDONLY):
            for _ in range(3):
                report("increment", protocol)
                increment(mount, records[protocol], protocol, rng)
                time.sleep(rng.uniform(0, 0.03))


def verify(mount: Path, local: Path) -> None:
    """Checks, after all programs have ended, that the files contain everything that was acknowledged."""
    for name in LOGS:
        for mode in READ_MODES:
            checker = LogChecker(name)
            checker.feed(read_file(mount / name, mode))
            assert_same(checker.incomplete, b"", f"the end of {name}")
            for record in local.glob(f"{name}.*"):
                acknowledged = int(record.read_text() or 0)
                found = checker.counts.get(int(record.suffix[1:]), 0)
                assert found - acknowledged in (0, 1), f"{record.name}: {found} lines, {acknowledged} acknowledged"
    for protocol in LOCK_PROTOCOLS:
        with opened(local / protocol, os.O_RDWR) as descriptor:
            increment(mount, descriptor, protocol, random.Random(0))


def main(seed: int, role: str, mount: Path, local: Path) -> None:
    match role.split(":"):
        case ["append", name]:
            append(seed, mount, local, name)
        case ["follow", mode]:
            follow(seed, mount, mode)
        case ["extend"]:
            extend(seed, mount, local)
        case ["overwrite"]:
            overwrite(seed, mount)
        case ["count"]:
            count(seed, mount, local)
        case _:
            raise ValueError(f"unknown role {role}")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), Path(sys.argv[4]))
