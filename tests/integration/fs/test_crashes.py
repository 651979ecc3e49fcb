"""Test killed processes, lost disks and damaged objects: applications must see correct data or an error."""

import errno
import fcntl
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import Unavailable
from curve_storage.fs.admin import lifecycle
from curve_storage.playground.processes import identity, is_alive, send
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.wire.messages import group_id
from tests.integration.fs.cluster import LOG_SIZE, METASERVERS, FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_tools import settle

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(3000)]

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "8"))
SEED = int(os.environ.get("CURVE_TEST_SEED") or random.getrandbits(30))
MDS = ("mds1", "mds2", "mds3")
APPENDER = """
import os, select, sys
file, count = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT), 0
while not select.select([sys.stdin], [], [], 0.01)[0]:
    os.write(file, f"{sys.argv[2]} {count}\\n".encode())
    count += 1
    print(".", end="", flush=True)
print(f"\\n{count} 0")
"""


class Load:
    """Self-verifying workloads on both mounts.

    They run as separate processes, because the test process starts data processes and must have no file of a mount
    open.
    """

    def __init__(self, mounted: MountedFilesystem, directory: Path) -> None:
        script = "tests.integration.fs.load"
        mounts = (mounted.one, mounted.other)
        commands = [
            ["-m", script, str(SEED + n), mounts[n % 2] / f"w{n}", mounts[1 - n % 2] / f"w{n}", directory / f"w{n}"]
            for n in range(4)
        ]
        commands += [["-c", APPENDER, mount / "log", str(n)] for n, mount in enumerate(mounts)]
        self._logs = [directory / f"load{n}" for n in range(len(commands))]
        self._programs = []
        for command, log in zip(commands, self._logs, strict=True):
            with log.open("w") as out:
                self._programs.append(
                    subprocess.Popen([sys.executable, *command], stdin=subprocess.PIPE, stdout=out, stderr=out)
                )
        self._mounted = mounted

    def goes_on(self) -> None:
        """Wait until every workload has made progress, and fail if one has exited."""
        goals = [log.stat().st_size + 10 for log in self._logs]
        for program, log, goal in zip(self._programs, self._logs, goals, strict=True):
            until(lambda p=program, log=log, goal=goal: log.stat().st_size >= goal or p.poll() is not None)
            assert program.poll() is None, log.read_text().lstrip(".")

    def finish(self) -> str:
        """Stop the workloads, verify the appended log and return a summary."""
        ends = []
        for program in self._programs:
            assert program.stdin is not None
            program.stdin.close()
        for program, log in zip(self._programs, self._logs, strict=True):
            assert program.wait(120) == 0, log.read_text().lstrip(".")
            ends.append(log.read_text().split()[-2:])
        lines = (self._mounted.one / "log").read_text().splitlines()
        for n, (count, _) in enumerate(ends[-2:]):
            mine = [line for line in lines if line.startswith(f"{n} ")]
            assert mine == [f"{n} {each}" for each in range(int(count))], "acknowledged appends differ"
        return f"{sum(int(n) for n, _ in ends)} calls, the longest took {max(float(s) for _, s in ends)} s"

    def kill(self) -> None:
        for program in self._programs:
            program.kill()


@contextmanager
def load(mounted: MountedFilesystem, directory: Path, what: str) -> Iterator[Load]:
    print(f"CURVE_TEST_SEED={SEED}")
    running = Load(mounted, directory)
    try:
        running.goes_on()
        yield running
        print(f"{what}: {running.finish()}")
    finally:
        running.kill()


def test_workload_is_unaffected_by_sigkill_of_any_daemon(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    rng = random.Random(SEED)
    with load(mounted, tmp_path, f"{ROUNDS} rounds of kill -9") as running:
        for number in range(ROUNDS):
            data = [files.data_process(mounted.one), files.data_process(mounted.other)]
            kinds = [
                [rng.choice(data)], [rng.choice(METASERVERS)], data, [*data, "volumehost", *MDS, *METASERVERS, "etcd"],
                [rng.choice(data), "volumehost"], METASERVERS, [rng.choice(data), rng.choice(METASERVERS)],
                [rng.choice(data), rng.choice(MDS)],
            ]  # fmt: skip
            files.kill(*kinds[number % len(kinds)])
            files.heal()
            running.goes_on()
        files.curve("fs", "fsck", mounted.name, "--data")


@pytest.mark.slow
def test_workload_is_unaffected_by_data_process_upgrade_and_keeper_restart(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    with load(mounted, tmp_path, "upgrade") as running:
        before = files.data_process(mounted.one)
        assert [one["error"] for one in files.data("fs", "upgrade")] == ["", ""]
        assert files.data_process(mounted.one) != before
        running.goes_on()
        log = files.playground.layout().logs / "volumehost.log"
        told = log.read_text().count("restored a FUSE descriptor")
        files.kill("keeper")
        files.heal()
        until(lambda: log.read_text().count("restored a FUSE descriptor") >= told + 2)
        files.kill(files.data_process(mounted.one))
        running.goes_on()


@pytest.mark.slow
def test_metaserver_replica_with_lost_database_is_rebuilt_from_snapshot(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    """The rebuilt replica is finally made the leader, so that reads verify its contents."""
    large = bytes(60_000)
    for _ in range(LOG_SIZE // len(large)):
        os.setxattr(mounted.one, "user.beyond the log", large)
    (partition,) = files.data("fs", "show", mounted.name)["partitions"]
    group = f"{group_id(partition['pool_id'], partition['copyset_id']):016x}"
    log = files.playground.layout().logs / "metaserver1.log"
    copies = log.read_text().count("snapshot installed")
    with load(mounted, tmp_path, "rebuild") as running:
        files.kill("metaserver1")
        shutil.rmtree(files.playground.directory / "metaserver1" / "copysets" / group / "db")
        files.heal()
        until(lambda: log.read_text().count("snapshot installed") > copies)
        files.heal()
        files.make_lead("metaserver1", running.goes_on)


@pytest.mark.slow
def test_new_metaserver_replaces_one_with_lost_disk(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    """Follows the procedure in the operations guide, reusing the address, then makes the new metaserver leader."""
    layout = files.playground.layout()
    (mounted.one / "old").write_bytes(b"small enough to lie with its metadata")
    settle(mounted.one)

    def known() -> dict[int, Any]:
        return {one["id"]: one for one in files.data("chunkserver", "list")}

    before = known()
    (old,) = (number for number, one in before.items() if one["address"] == layout.address("metaserver1.data"))
    with load(mounted, tmp_path, "new disk") as running:
        files.kill("metaserver1")
        shutil.rmtree(files.playground.directory / "metaserver1")
        files.playground.start_missing(layout)
        (new,) = until(lambda: known().keys() - before.keys())
        # The new metaserver has registered, but is a destination only after its first heartbeat.
        files.curve("chunkserver", "drain", old, "--force")
        until(lambda: not known()[old]["copysets"], 300)
        files.curve("chunkserver", "retire", old)
        files.heal()
        assert known()[new]["copysets"] == before[old]["copysets"] > 0
        files.make_lead("metaserver1", running.goes_on)
    assert (mounted.other / "old").read_bytes() == b"small enough to lie with its metadata"
    files.curve("fs", "fsck", mounted.name, "--data")


def test_synced_directory_survives_sigkill_of_all_metaservers(files: FsPlayground, mounted: MountedFilesystem) -> None:
    for number in range(100):
        (mounted.one / str(number)).touch()
        if number % 10 == 0:
            (mounted.one / str(number)).unlink()
    directory = os.open(mounted.one, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    files.kill(*METASERVERS)
    files.heal()
    assert sorted(map(int, os.listdir(mounted.other))) == [number for number in range(100) if number % 10]


def test_open_files_writes_and_locks_survive_data_process_crash(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    with open(mounted.one / "file", "w+b", buffering=0) as file, open(mounted.other / "file", "rb") as rival:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(b"not synced" * 10_000)
        files.kill(files.data_process(mounted.one))
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), 200_000, 0) == b"not synced" * 10_000
        with pytest.raises(BlockingIOError):
            fcntl.flock(rival, fcntl.LOCK_SH | fcntl.LOCK_NB)
        file.close()
        fcntl.flock(rival, fcntl.LOCK_SH)
        assert rival.read() == b"not synced" * 10_000


@pytest.mark.slow
def test_lost_mount_keeps_synced_data_and_leaves_no_partial_writes(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    """Killing the data process and the descriptor keeper together simulates the loss of the node."""
    synced = os.open(mounted.one / "synced", os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
    staged = os.open(mounted.one / "staged", os.O_CREAT | os.O_WRONLY)
    os.write(synced, b"s" * 50_000)
    os.write(staged, b"t" * 50_000)
    files.kill("volumehost", "keeper", files.data_process(mounted.one))
    for file in (synced, staged):
        with pytest.raises(OSError, match=r"not connected|abort"):
            os.close(file)
    files.heal()
    assert (mounted.other / "synced").read_bytes() == b"s" * 50_000
    assert (mounted.other / "staged").read_bytes() in (b"", b"t" * 50_000)
    until(lambda: files.mount_at(mounted.one).health == pb.HEALTH_FAILED)
    files.curve("fs", "umount", mounted.one)
    files.curve("fs", "mount", mounted.name, mounted.one)
    assert (mounted.one / "synced").read_bytes() == b"s" * 50_000
    until(lambda: len(files.data("fs", "mounts", mounted.name)) == 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_reachable", [True, False])
def test_mount_serves_during_shutdown_of_its_node_until_it_is_unmounted_or_stalls(
    files: FsPlayground, mounted: MountedFilesystem, is_reachable: bool
) -> None:
    def write(name: str) -> int:
        command = ["dd", "if=/dev/zero", f"of={mounted.one / name}", "bs=100k", "count=1", "conv=fsync"]
        return subprocess.run(command, capture_output=True, timeout=90).returncode

    served = identity(files.data_process(mounted.one))
    away = mounted.objects.with_name("away")
    for process in (files.playground.identity("keeper"), files.playground.identity("volumehost"), served):
        assert process is not None
        send(process, signal.SIGTERM)
    assert write("synced") == 0
    if not is_reachable:
        mounted.objects.rename(away)
        try:
            assert write("failed") != 0
        finally:
            away.rename(mounted.objects)
    subprocess.run(["umount", mounted.one], check=True, timeout=60)
    until(lambda: not any(map(is_alive, filter(None, [served, files.playground.identity("volumehost")]))))
    files.heal()
    assert (mounted.other / "synced").read_bytes() == bytes(102_400)


def test_corrupt_or_missing_object_fails_read_with_eio(mounted: MountedFilesystem) -> None:
    data = random.Random(1).randbytes(300_000)
    (mounted.one / "file").write_bytes(data)
    (stored,) = mounted.objects.glob("*/*")
    for damage in (lambda: stored.write_bytes(data[:200_000] + b"?" + data[200_001:]), stored.unlink):
        damage()
        with pytest.raises(OSError) as raised:
            (mounted.other / "file").read_bytes()
        assert raised.value.errno == errno.EIO
    stored.write_bytes(data)
    assert (mounted.other / "file").read_bytes() == data


def test_write_blocks_and_mount_reports_while_object_store_is_unavailable(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    away = mounted.objects.with_name("away")
    mounted.objects.rename(away)
    try:
        writer = subprocess.Popen(["dd", "if=/dev/zero", f"of={mounted.one}/file", "bs=100k", "count=1", "status=none"])
        until(lambda: "the store cannot be used" in files.mount_at(mounted.one).message)
        assert writer.poll() is None
    finally:
        away.rename(mounted.objects)
    assert writer.wait(60) == 0
    assert (mounted.other / "file").read_bytes() == bytes(102_400)


@pytest.mark.slow
def test_forced_unmount_succeeds_without_metaserver_quorum(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.kill("metaserver1", "metaserver2")
    said = until(lambda: files.mount_at(mounted.one).message)
    assert "chunkserver" not in said
    files.curve("fs", "umount", "--force", mounted.one)
    assert files.mount_at(mounted.one) is None


@pytest.mark.slow
def test_file_system_can_be_deleted_without_metaserver_quorum(
    files: FsPlayground, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = files.data("fs", "create", "headless")
    monkeypatch.setattr(lifecycle, "_REQUEST_TIMEOUT", 2.0)
    files.kill("metaserver1", "metaserver2")
    try:
        with pytest.raises(Unavailable) as raised:
            files.on_cluster(lambda cluster: lifecycle.delete(cluster, "headless"))
        assert "chunkserver" not in str(raised.value)
        files.curve(*str(raised.value).rpartition(": curve ")[2].split())
        assert "headless" not in [one["name"] for one in files.data("fs", "list")]
        assert not (Path(made["store"]) / made["prefix"]).exists()
    finally:
        files.heal()
