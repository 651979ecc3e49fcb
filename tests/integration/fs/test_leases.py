"""Test leases with real processes: changes must reach other mounts and survive crashes, and caches stay current."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from testkit.playground.fs_cluster import read_metric
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]

MAKER = """
import os, select, sys
os.makedirs(sys.argv[1]); os.chdir(sys.argv[1])
count = 0
while not select.select([sys.stdin], [], [], 0)[0]:
    file = os.open("new", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.write(file, b"%d" % count)
    os.close(file)
    os.link("new", "second name")
    os.rename("new", str(count))
    os.unlink("second name")
    count += 1
    print(count, flush=True)
"""


def journals(files: FsPlayground) -> list[Path]:
    return list((files.playground.layout().host_root / "mounts").glob("*/journals/*"))


class FileCreator:
    """A process that creates files named 0, 1, ... under a lease as fast as it can."""

    def __init__(self, files: FsPlayground, directory: Path, log: Path) -> None:
        self._files = files
        self._log = log
        with log.open("w") as out:
            self._program = subprocess.Popen(
                [sys.executable, "-c", MAKER, directory], stdin=subprocess.PIPE, stdout=out, stderr=out
            )

    def made(self) -> int:
        return self._log.read_text().count("\n")

    def goes_on(self) -> None:
        goal = self.made() + 50
        until(lambda: self._program.poll() is not None or (self.made() >= goal and journals(self._files)))
        assert self._program.poll() is None, self._log.read_text()[-1000:]

    def end(self, status: int = 0) -> None:
        self._program.communicate(timeout=120)
        assert self._program.returncode == status, self._log.read_text()[-1000:]


def whole_files(directory: Path) -> int:
    """Assert that the files 0, 1, ... exist without a gap and that the latest are intact. Return their number."""
    numbers = sorted(int(name) for name in os.listdir(directory) if name.isdigit())
    assert numbers == list(range(len(numbers))), "acknowledged files are missing"
    for number in numbers[-200:]:
        assert (directory / str(number)).read_bytes() == b"%d" % number
    return len(numbers)


def test_write_behind_journal_survives_data_process_and_metaserver_crashes(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    maker = FileCreator(files, mounted.one / "a" / "b", tmp_path / "log")
    for others in ([], [], ["metaserver1", "metaserver2", "metaserver3", "volumehost"]):
        maker.goes_on()
        files.kill(files.data_process(mounted.one), *others)
        files.heal()
    maker.goes_on()
    maker.end()
    assert whole_files(mounted.other / "a" / "b") == maker.made()
    until(lambda: not journals(files))


def test_another_mount_sees_what_was_closed_under_a_lease(files: FsPlayground, mounted: MountedFilesystem) -> None:
    for turn in range(5):
        directory = Path(f"turn{turn}", "inner")
        (mounted.one / directory).mkdir(parents=True)
        for number in range(30):
            (mounted.one / directory / str(number)).write_bytes(b"%d" % number)
        assert whole_files(mounted.other / directory) == 30


@pytest.mark.slow
def test_node_loss_keeps_prefix_of_changes_including_all_synced_ones(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    directory = Path("a", "b")
    maker = FileCreator(files, mounted.one / directory, tmp_path / "log")
    maker.goes_on()
    synced = maker.made()
    opened = os.open(mounted.one / directory, os.O_DIRECTORY)
    os.fsync(opened)
    os.close(opened)
    maker.goes_on()
    lost = [files.data_process(mounted.one)]
    os.kill(lost[0], signal.SIGSTOP)
    files.kill("volumehost", "keeper", *lost)
    began = time.monotonic()
    maker.end(status=1)
    files.heal()
    assert synced <= whole_files(mounted.other / directory) <= maker.made() + 1
    print(f"the other mount had them after {time.monotonic() - began:.1f} s; a lease lasts {LEASE_TTL:g} s")


def test_mount_with_a_read_lease_sees_the_changes_of_another_mount_immediately(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    written = mounted.one / "tree"
    cached = mounted.other / "tree"
    expected = {str(number): b"%d" % number for number in range(100)}
    written.mkdir()
    for name, data in expected.items():
        (written / name).write_bytes(data)

    def read_tree() -> dict[str, bytes]:
        assert not (cached / "absent").exists()
        return {name: (cached / name).read_bytes() for name in os.listdir(cached)}

    def is_cached() -> bool:
        assert read_tree() == expected
        metric = "curve_fs_metadata_cache_hits_total"
        return read_metric(files.playground.layout(), "volumehost", metric, filesystem=mounted.name) > len(expected)

    until(is_cached)
    began = time.monotonic()
    (written / "0").write_bytes(b"changed")
    assert time.monotonic() - began < LEASE_TTL / 2, "the writer waited for the lease to expire instead of its recall"
    assert (cached / "0").read_bytes() == b"changed"
    (written / "1").rename(written / "renamed")
    (written / "2").unlink()
    expected |= {"0": b"changed", "renamed": expected.pop("1")}
    del expected["2"]
    assert read_tree() == expected
    (written / "absent").touch()
    assert (cached / "absent").exists()
