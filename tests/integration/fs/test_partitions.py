"""Test a file system with several metadata partitions on real mounts."""

import errno
import fcntl
import itertools
import os
import subprocess
import time
from pathlib import Path

import pytest

from curve_storage.fs.admin import fsck, partitions, quotas
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.proto import filesystems_pb2 as pb
from testkit.docs.documents import curve_arguments
from testkit.playground.fs_cluster import read_metric
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_metadata_restore import lose_etcd, reasons

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
METASERVER_COUNT = 4
MDS = {"session_ttl": 9, "heartbeat": {"grace": 5}}
DATA = os.urandom(100_000)
CLAIMS = ("a", "b", "c")


def add_claims(files: FsPlayground, shared: MountedFilesystem) -> None:
    """Grow a mounted file system to three partitions, and put a quota directory with one file into each."""
    files.on_cluster(lambda cluster: partitions.grow(cluster, shared.name, len(CLAIMS)))
    for number, name in enumerate(CLAIMS):
        files.on_cluster(lambda c, name=name, n=number: quotas.create(c, shared.name, name, max_bytes=0, partition=n))
        write_synced(shared.one / name / "file")


def write_synced(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(DATA)
        os.fsync(file)


def test_guide_spreads_claims_over_copysets_that_survive_a_killed_metaserver(
    own_files: FsPlayground, tmp_path: Path
) -> None:
    files = own_files
    with files.made("shared") as shared:
        for arguments in curve_arguments("tune-a-file-system", "Scale the metadata"):
            print(files.curve(*arguments).stdout)
        add_claims(files, shared)
        rows = files.data("fs", "partitions", "shared")
        assert [each["directories"] for each in rows] == [["a"], ["b"], ["builds", "c"]]
        assert len({each["copyset_id"] for each in rows}) == 3
        assert sorted(os.listdir(shared.other)) == ["a", "b", "builds", "c"]
        with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            (shared.one / "b/file").rename(shared.one / "c/moved")
        until(lambda: files.worker_metric("curve_fs_partition_files", filesystem="shared", partition="2") == 3)
        layout = files.playground.layout()
        members = files.locate("shared")[1]
        assert any(read_metric(layout, each, "curve_metaserver_requests_total", partition="1") for each in members)

        files.kill(members[0])
        for name in CLAIMS:
            write_synced(shared.one / name / "after")
            assert (shared.other / name / "after").read_bytes() == DATA
        files.curve("fs", "dump", "shared", tmp_path / "dump")
        files.curve("fs", "import", "copy", tmp_path / "dump", "--objects-of", "shared")
        report = files.on_cluster(lambda cluster: fsck.run(cluster, "copy", read_data=True))
        assert (report.problems, report.files, report.objects) == (0, 11, 6)


def test_mounted_claim_is_served_while_the_root_partition_has_no_majority(own_files: FsPlayground) -> None:
    files = own_files
    with files.made("isolated") as shared:
        add_claims(files, shared)
        members = files.locate(shared.name)
        victims, claim = next(
            (pair, name)
            for pair in itertools.combinations(members[0], 2)
            for name, own in zip(CLAIMS, members, strict=True)
            if not set(pair) <= set(own)
        )
        # Like the bind mounts of pods, these paths do not lead through the root directory.
        held = [os.open(path, os.O_PATH) for path in (shared.one / claim, shared.other / claim, shared.one / "a")]
        here, there, stuck = (Path(f"/proc/{os.getpid()}/fd/{each}") for each in held)
        with (here / "file").open("rb") as holder, (there / "file").open("rb") as rival:
            fcntl.flock(holder, fcntl.LOCK_EX)
            script = "while echo data > busy && sync busy && rm busy && [ ! -e stop ]; do :; done; [ -e stop ]"
            neighbour = subprocess.Popen(["sh", "-c", script], cwd=stuck)
            try:
                files.kill(*victims)
                end = time.monotonic() + SESSION_TTL + 5
                for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
                    write_synced(here / str(number))
                    assert (there / str(number)).read_bytes() == DATA and os.statvfs(here).f_blocks
                    (here / str(number)).unlink()
                    if number == 3:
                        files.kill(files.mount_at(shared.one).pid)
                with pytest.raises(BlockingIOError):
                    fcntl.flock(rival, fcntl.LOCK_EX | fcntl.LOCK_NB)
                assert not files.data("fs", "partitions", shared.name)[0]["available"]
                files.heal()
                (stuck / "stop").touch()
                assert neighbour.wait(60) == 0
            finally:
                neighbour.kill()
                for each in held:
                    os.close(each)


def test_restoring_etcd_from_before_partitions_and_a_store_were_added_loses_nothing(
    own_files: FsPlayground, tmp_path: Path
) -> None:
    files = own_files
    with files.made("restored") as shared:
        files.curve("metadata", "backup", tmp_path / "backup")
        add_claims(files, shared)
        (added := tmp_path / "added").mkdir()
        files.curve("fs", "store", "add", shared.name, added)
        written = [f"{name}/file" for name in CLAIMS]

        def write_reaches_added_store() -> bool:
            written.append(f"b/{len(written)}")
            write_synced(shared.one / written[-1])
            return any(path.is_file() and path.stat().st_size >= len(DATA) for path in added.rglob("*"))

        until(write_reaches_added_store)
        lose_etcd(files)
        until(lambda: files.on_cluster(reasons) == ["metadata_lost"])
        files.curve("metadata", "restore", tmp_path / "backup")
        assert [each["directories"] for each in files.data("fs", "partitions", shared.name)] == [["a"], ["b"], ["c"]]
        record = files.on_cluster(lambda cluster: cluster.mds.filesystems.Get(pb.NameRequest(name=shared.name)))
        assert StoreTable.decode(record.store_table).locations(record.store) == [record.store, str(added)]
        files.curve("fs", "gc", shared.name, "--now")
        assert all((shared.other / path).read_bytes() == DATA for path in written)
        assert not files.on_cluster(lambda cluster: fsck.run(cluster, shared.name, read_data=True)).problems
