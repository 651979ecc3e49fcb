"""Test the maintenance worker, the trash and their how-to guides on real mounts."""

import os
import re
import shlex
import shutil
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from unittest.mock import ANY

import pytest

from curve_storage.fs.admin import quotas, space
from curve_storage.fs.protocol.model import SpaceUsage
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import KiB, MiB
from testkit.docs.documents import curve_arguments
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.space import claim

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400), pytest.mark.slow]


def follow(files: FsPlayground, name: str, guide: str, heading: str, replace: Mapping[str, str] = {}) -> str:
    """Run the `curve` commands in one section of a guide on the file system `name`, and return their output."""
    lines = [shlex.join(arguments) for arguments in curve_arguments(guide, heading)]
    assert lines
    for old, new in {**replace, " shared": f" {name}"}.items():
        lines = [line.replace(old, new) for line in lines]
    return "".join(files.curve(*shlex.split(line)).stdout for line in lines)


def rewrite(path: Path, times: int) -> bytes:
    """Overwrite most of a file repeatedly, and return its content."""
    content = bytearray()
    with path.open("wb", buffering=0) as file:
        for offset in range(times):
            content[offset:] = data = os.urandom(64 * KiB)
            os.pwrite(file.fileno(), data, offset)
            os.fsync(file.fileno())
    return bytes(content)


def stored_bytes(mounted: MountedFilesystem) -> int:
    return sum(path.stat().st_size for path in mounted.objects.glob("*/*"))


def describe(root: Path) -> dict[Path, object]:
    """Return the content and all attributes but the change time of everything in a directory tree."""
    found: dict[Path, object] = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        content = path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()
        found[path.relative_to(root)] = (status[:7], status.st_mtime_ns, content, os.listxattr(path))
    return found


def test_worker_frees_space_while_nothing_is_mounted(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.kill("fs-worker")
    size = len(rewrite(mounted.one / "rewritten", 30))
    rewrite(mounted.one / "deleted", 2)
    (mounted.one / "deleted").unlink()
    for path in (mounted.one, mounted.other):
        files.host("UnmountFilesystem", pb.UnmountRequest(path=str(path)))
    assert stored_bytes(mounted) > 30 * size
    files.heal()
    expected = SpaceUsage(live=size, slice_records=ANY)
    until(lambda: files.on_cluster(lambda cluster: space.report(cluster, mounted.name)).usage == expected)
    assert stored_bytes(mounted) == size
    assert files.worker_metric("curve_fs_rewritten_bytes_total", filesystem=mounted.name) == size


def test_guide_to_reclaiming_space_works_as_written(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.kill("fs-worker")
    (mounted.one / "logs").mkdir()
    content = rewrite(mounted.one / "logs" / "app.log", 30)
    output = follow(files, mounted.name, "file-systems", "Free space now")
    assert re.search(r"hidden\W+1.8 MiB", output) and "replaced 30 slices with 1" in output
    assert len(re.findall(r"_0_0\b", output)) == 30
    assert stored_bytes(mounted) == len(content) and (mounted.other / "logs" / "app.log").read_bytes() == content
    assert "found 0 orphaned objects" in follow(files, mounted.name, "file-systems", "List orphaned objects")


def test_guide_restores_a_deleted_claim_and_a_removed_tree_exactly(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    name = mounted.name
    files.on_cluster(lambda cluster: quotas.create(cluster, name, "pvc-0a1b2c", max_bytes=8 * MiB))
    reports = mounted.one / "pvc-0a1b2c" / "reports"
    (reports / "2026" / "empty").mkdir(parents=True, mode=0o750)
    for number in range(20):
        (reports / "2026" / str(number)).write_bytes(os.urandom(number * 3000))
    (reports / "hard").hardlink_to(reports / "2026" / "19")
    (reports / "soft").symlink_to("hard")
    os.chown(reports / "hard", 1000, 1000)
    os.setxattr(reports / "hard", "user.note", b"x")
    for path in reports.rglob("*"):
        os.utime(path, (1, 1), follow_symlinks=False)
    before = describe(mounted.other / "pvc-0a1b2c" / "reports")

    files.on_cluster(lambda cluster: quotas.delete(cluster, name, "pvc-0a1b2c"))
    assert re.search(
        r"quota-directory .* /pvc-0a1b2c",
        follow(files, name, "recover-deleted-data", "Recover a quota directory without a PVC"),
    )
    restored = mounted.other / "rescued" / "reports"
    assert describe(restored) == before

    follow(files, name, "recover-deleted-data", "Keep deleted files")
    shutil.rmtree(mounted.one / "rescued" / "reports")
    assert not restored.exists()
    assert "restored 25 entries" in follow(files, name, "recover-deleted-data", "Recover files")
    assert describe(restored) == before

    shutil.rmtree(restored)
    assert "path is empty" in files.curve("fs", "trash", "purge", name, "", "--yes", status=2).stderr
    assert "no entry 999" in files.curve("fs", "trash", "restore", name, "/", "--id", 999, status=3).stderr
    files.curve("fs", "trash", "purge", name, "/rescued/reports/soft", "--yes")
    assert "may be incomplete" in files.curve("fs", "trash", "restore", name, "/rescued/reports", status=5).stderr
    assert restored.exists()
    shutil.rmtree(restored)
    assert "purged 24 entries" in follow(files, name, "recover-deleted-data", "Empty the trash of a file system")
    files.curve("fs", "fsck", name)


def test_restore_does_not_revive_the_journal_of_a_database(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.curve("fs", "trash", "enable", mounted.name)
    (mounted.one / "db").mkdir()
    with closing(sqlite3.connect(mounted.one / "db" / "a.db")) as database:
        database.executescript("create table t (x); insert into t values (1); insert into t values (2);")
    shutil.rmtree(mounted.one / "db")
    assert os.listdir(mounted.other) == []
    assert "--first-id" in files.curve("fs", "trash", "restore", mounted.name, "/db", status=5).stderr
    (first,) = files.data("fs", "trash", "list", mounted.name, "/db/a.db")
    files.curve("fs", "trash", "restore", mounted.name, "/db", "--first-id", first["id"])
    with closing(sqlite3.connect(mounted.other / "db" / "a.db")) as database:
        assert database.execute("select x from t").fetchall() == [(1,), (2,)]


def test_full_store_purges_the_trash_before_a_write_fails(files: FsPlayground) -> None:
    with claim(files, "purged", "1Gi") as small:
        small.resize_store(16 * MiB, check=True)
        files.curve("fs", "trash", "enable", "purged")
        (small.paths[0] / "old").write_bytes(bytes(10 * MiB))
        (small.paths[0] / "old").unlink()
        until(lambda: shutil.disk_usage(small.paths[1]).free <= 6 * MiB)
        assert len(files.data("fs", "trash", "list", "purged")) == 1
        (small.paths[1] / "new").write_bytes(data := os.urandom(10 * MiB))
        assert (small.paths[0] / "new").read_bytes() == data and files.data("fs", "trash", "list", "purged") == []
