"""Test a metaserver whose disk is filled by other data."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from curve_storage.playground.processes import is_alive
from curve_storage.proto import mds_pb2
from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_tools import settle

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]


@contextmanager
def on_a_small_disk(files: FsPlayground, directory: Path) -> Iterator[None]:
    """Move a directory of the first metaserver to a small tmpfs, killing the metaserver before and after."""
    aside = directory.with_name("aside")
    files.kill("metaserver1")
    directory.rename(aside)
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "small", directory], check=True)
    try:
        shutil.copytree(aside, directory, dirs_exist_ok=True)
        yield
    finally:
        files.kill("metaserver1")
        shutil.rmtree(aside)
        shutil.copytree(directory, aside, ignore=shutil.ignore_patterns("filler"))
        subprocess.run(["umount", "--lazy", directory], check=True)
        directory.rmdir()
        aside.rename(directory)


def fill(directory: Path) -> None:
    with suppress(OSError), open(directory / "filler", "ab", buffering=0) as filler:
        while True:
            filler.write(bytes(MiB))


@pytest.mark.slow
def test_metaserver_pauses_replica_on_full_disk_and_catches_up_afterwards(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    layout = files.playground.layout()
    directory = files.playground.directory / "metaserver1" / "copysets"
    log = layout.logs / "metaserver1.log"
    files.curve("scheduler", "disable", "leader")
    with ExitStack() as undo:
        undo.callback(files.curve, "scheduler", "enable", "leader")
        undo.enter_context(on_a_small_disk(files, directory))
        files.heal()
        process = files.playground.identity("metaserver1")
        values = []

        def set_one() -> bool:
            values.append(os.urandom(60_000))
            path = mounted.one / str(len(values) - 1)
            path.touch()
            os.setxattr(path, "user.large", values[-1])
            settle(mounted.one)
            return "pausing the replica" in log.read_text()

        files.make_lead("metaserver1", set_one)
        files.heal()
        fill(directory)
        until(lambda: any(set_one() for _ in range(50)))
        for _ in range(20):
            set_one()
        (directory / "filler").unlink()
        until(lambda: "resuming the replica" in log.read_text())
        assert is_alive(process)
        assert "transferring leadership because the disk is full" in log.read_text()
        files.make_lead("metaserver1", set_one)
        assert [os.getxattr(mounted.other / str(number), "user.large") for number in range(len(values))] == values


@pytest.mark.slow
def test_metaserver_starts_on_full_disk_and_resumes_when_space_is_freed(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    layout = files.playground.layout()
    directory = files.playground.directory / "metaserver1"
    log = layout.logs / "metaserver1.log"
    os.setxattr(mounted.one, "user.before", b"1")
    settle(mounted.one)
    # A leader whose disk is full refuses new attributes.
    files.curve("scheduler", "disable", "leader")
    with ExitStack() as undo:
        undo.callback(files.curve, "scheduler", "enable", "leader")
        undo.enter_context(on_a_small_disk(files, directory))
        start = log.stat().st_size

        def said(words: str) -> bool:
            assert is_alive(files.playground.identity("metaserver1")), log.read_bytes()[start:].decode()
            return words.encode() in log.read_bytes()[start:]

        def starts_without_room() -> bool:
            """Restart on a full disk. Startup may free trash and half-written files, so this can need repeating."""
            files.kill("metaserver1")
            fill(directory)
            files.playground.start_missing(layout)
            deadline = time.monotonic() + 15
            until(lambda: said("pausing the replica") or time.monotonic() > deadline)
            return said("pausing the replica")

        until(starts_without_room)
        until(
            lambda: (
                "Free up space on the disk" in str(files.on_cluster(lambda c: c.mds.admin.GetStatus(mds_pb2.Empty())))
            )
        )
        os.setxattr(mounted.one, "user.meanwhile", b"2")
        settle(mounted.one)
        # Grow the disk by more than the metaserver's free-space reserve.
        subprocess.run(["mount", "-o", "remount,size=2g", directory], check=True)
        until(lambda: said("resuming the replica"))
        files.heal()
        files.make_lead("metaserver1", lambda: (os.setxattr(mounted.one, "user.after", b"3"), settle(mounted.one)))
        found = [os.getxattr(mounted.other, f"user.{name}") for name in ("before", "meanwhile", "after")]
        assert found == [b"1", b"2", b"3"] and not said("replica is damaged")
