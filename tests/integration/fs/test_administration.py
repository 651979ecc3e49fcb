"""Test the `curve fs` commands, garbage collection of deleted data, and a real S3 server as the object store."""

import errno
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from curve_storage.objectstore.s3 import S3Store
from curve_storage.units import MiB
from tests.integration.fs.cluster import KEYS, FsPlayground, MountedFilesystem, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]


@pytest.mark.slow
def test_fs_cli_creates_mounts_unmounts_and_deletes_file_system(files: FsPlayground) -> None:
    place = files.folder / "cli"
    assert "no such file system" in files.curve("fs", "mount", "cli", place, status=3).stderr
    assert "cannot be used" in files.curve("fs", "create", "cli", "--store", "/no/such/place", status=4).stderr
    made = files.data("fs", "create", "cli")
    objects = Path(made["store"]) / made["prefix"]
    files.curve("fs", "mount", "cli", place)
    files.curve("fs", "mount", "cli", place)
    with (place / "file").open("wb") as file:
        file.write(bytes(MiB))
        assert "in use" in files.curve("fs", "umount", place, status=5).stderr
    assert f"playground:{place}" in files.curve("fs", "delete", "cli", "--yes", status=5).stderr
    subprocess.run(["umount", place], check=True)
    until(lambda: files.mount_at(place) is None)
    files.curve("fs", "mount", "cli", place, "--read-only")
    assert (place / "file").read_bytes() == bytes(MiB)
    with pytest.raises(OSError, match="Read-only"):
        (place / "file").unlink()
    files.curve("fs", "umount", place)
    assert "1 MiB" in files.curve("fs", "delete", "cli", status=5).stderr
    assert (
        "without contacting its metaservers" in files.curve("fs", "delete", "cli", "--leave-metadata", status=5).stderr
    )
    files.curve("fs", "delete", "cli", "--yes")
    assert not objects.exists() and "cli" not in [one["name"] for one in files.data("fs", "list")]


@pytest.mark.slow
def test_unmount_names_the_process_whose_namespace_has_a_copy_of_the_mount(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    command = ["unshare", "--mount", "sh", "-c", "echo; read _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None and holder.stdout.readline()
        error = files.curve("fs", "umount", mounted.one, status=5).stderr
        assert f"mount namespace of process {holder.pid}" in " ".join(error.split())
        mounted.one.rmdir()
        until(lambda: files.mount_at(mounted.one) is None)


@pytest.mark.slow
def test_failed_fs_commands_leave_no_directories_behind(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.curve("fs", "mount", "mistyped", files.folder / "made" / "for it", status=3)
    assert not (files.folder / "made").exists()
    assert (
        "quota directory does not exist"
        in files.curve("fs", "quota", mounted.name, "--directory", "mistyped", status=3).stderr
    )
    assert os.listdir(mounted.one) == []
    assert "would hide" in files.curve("fs", "mount", mounted.name, mounted.objects.parent, status=2).stderr
    (link := files.folder / "link").symlink_to(mounted.one.name)
    files.curve("fs", "umount", link)
    assert files.mount_at(mounted.one) is None


@pytest.mark.slow
def test_file_system_quota_is_enforced_on_all_mounts(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.curve("fs", "quota", mounted.name, "--size", "2Mi", "--files", "3")
    (mounted.one / "first").write_bytes(bytes(MiB + 1))
    for what in (lambda: (mounted.other / "second").write_bytes(bytes(MiB)), (mounted.one / "third").mkdir):
        with pytest.raises(OSError) as raised:
            what()
        assert raised.value.errno == errno.ENOSPC
    space = os.statvfs(mounted.other)
    assert (space.f_blocks, space.f_bavail, space.f_ffree) == (512, 255, 0)
    # The rejected write must leave no object behind.
    until(lambda: len(list(mounted.objects.glob("*/*"))) == 1)
    (mounted.one / "first").unlink()
    (mounted.other / "second").write_bytes(bytes(MiB))


def test_full_quota_still_allows_overwrites_and_writes_into_preallocated_space(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    def run(mount: Path, command: str) -> str:
        return subprocess.run(command, shell=True, cwd=mount, capture_output=True, text=True).stderr

    files.curve("fs", "quota", mounted.name, "--size", "4Mi")
    assert not run(mounted.one, "fallocate -l 1M whole; touch log; fallocate -n -l 1M log; head -c 1M /dev/zero >plain")
    assert "No space" in run(mounted.one, "head -c 4M /dev/zero > filler")
    # A refused write can leave less than its length free.
    assert "No space" in run(mounted.one, "dd if=/dev/zero of=rest bs=4k oflag=direct")
    assert "No space" in run(mounted.other, "fallocate -l 4k more")
    for mount in (mounted.other, mounted.one):
        for name in ("plain", "whole", "log"):
            assert not run(mount, f"dd if=/dev/urandom of={name} bs=64k count=16 conv=notrunc,fsync status=none")
    assert not run(mounted.other, "truncate -s 0 log; fallocate -l 1M more")


@pytest.mark.parametrize("size", [0, MiB])
def test_write_beyond_the_quota_fails_and_truncation_works(
    files: FsPlayground, mounted: MountedFilesystem, size: int
) -> None:
    files.curve("fs", "quota", mounted.name, "--size", "1Mi")
    with (mounted.one / "log").open("wb", buffering=0) as file:
        file.write(b"x" * MiB)
        with pytest.raises(OSError, match="No space"):
            file.write(b"too much")
        os.fsync(file.fileno())
        os.truncate(mounted.one / "log", size)
    assert (mounted.other / "log").read_bytes() == b"x" * size


@pytest.mark.slow
def test_objects_of_deleted_files_are_collected_unless_file_is_open(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    def stored() -> list[int]:
        return sorted(path.stat().st_size for path in mounted.objects.glob("*/*"))

    for name, size in (("open", 100_000), ("removed", 200_000), ("replaced", 300_000), ("replaced", 400_000)):
        (mounted.one / name).write_bytes(b"x" * size)
    with open(mounted.other / "open", "rb") as file:
        (mounted.one / "open").unlink()
        (mounted.one / "removed").unlink()
        files.kill(files.data_process(mounted.other))
        until(lambda: len(list(mounted.objects.glob("*/*"))) <= 2)
        assert stored() == [100_000, 400_000]
        assert file.read() == b"x" * 100_000


@pytest.mark.slow
def test_file_data_is_stored_in_s3_and_fsck_reports_missing_object(
    files: FsPlayground, s3: str, tmp_path: Path
) -> None:
    create = ("fs", "create", "ins3", "--store", "s3://bucket/below", "--endpoint", s3)
    wrong = files.curve(*create, status=4, environment={**KEYS, "AWS_SECRET_ACCESS_KEY": "wrong"})
    assert "credentials" in wrong.stderr
    assert KEYS["AWS_SECRET_ACCESS_KEY"] not in files.curve(*create, "-o", "json", environment=KEYS).stdout
    data = random.Random(1).randbytes(9 * MiB)
    with files.made("ins3", "s3://bucket/below") as mounted:
        (mounted.one / "file").write_bytes(data)
        assert (mounted.other / "file").read_bytes() == data
        stored = sorted((tmp_path / "bucket").glob("below/ins3-*/*/*"))
        assert b"".join(path.read_bytes() for path in stored) == data
        stored[1].unlink()
        said = files.curve("fs", "fsck", "ins3", status=8).stdout
        assert f"{stored[1].name} is missing" in said and said.endswith("2 files, 3 objects, 1 problems\n")
        assert "belong to no file" not in said
        # Remount without the cache, which still holds the file.
        files.curve("fs", "umount", mounted.one)
        shutil.rmtree(files.playground.layout().host_root / "caches", ignore_errors=True)
        files.curve("fs", "mount", "ins3", mounted.one)
        with pytest.raises(OSError, match="Input/output"):
            (mounted.one / "file").read_bytes()
    files.curve("fs", "delete", "ins3", "--yes")
    assert not [path for path in (tmp_path / "bucket").glob("below/**/*") if path.is_file()]


@pytest.mark.slow
async def test_read_past_end_of_s3_object_returns_short_data_instead_of_error(s3: str) -> None:
    store = S3Store("bucket", "below", {"endpoint": s3, **{key.lower(): value for key, value in KEYS.items()}})
    await store.put("short", b"0123")
    await store.put("empty", b"")
    asked = [("short", 2), ("short", 4), ("short", 9), ("empty", 0)]
    assert [await store.get(name, offset, 5) for name, offset in asked] == [b"23", b"", b"", b""]


@pytest.mark.slow
def test_s3_options_can_be_changed_and_the_marker_repaired(files: FsPlayground, s3: str, tmp_path: Path) -> None:
    create = ("fs", "create", "repair", "--store", "s3://bucket/repair", "--endpoint", s3)
    files.curve(*create, environment=KEYS)
    assert "ignored: timeout" in files.curve(*create, "--s3-option", "timeout=60", environment=KEYS).stderr
    change = ("fs", "set-store", "repair", "--s3-option", "timeout=60", "--credentials")
    files.curve(*change, status=4, environment={**KEYS, "AWS_SECRET_ACCESS_KEY": "wrong"})
    files.curve(*change, environment=KEYS)
    assert "ignored" not in files.curve(*create, "--s3-option", "timeout=60", environment=KEYS).stderr
    place = files.folder / "repair"
    files.curve("fs", "mount", "repair", place)
    (place / "file").write_bytes(b"x" * MiB)
    files.curve("fs", "umount", place)
    (marker,) = (tmp_path / "bucket").glob("repair/*/filesystem")
    (data,) = marker.parent.glob("*/*")
    marker.unlink()
    assert "repair-marker" in files.curve("fs", "fsck", "repair", status=8).stdout
    data.write_bytes(b"y" * MiB)
    assert "no object that matches" in files.curve("fs", "repair-marker", "repair", status=5).stderr
    data.write_bytes(b"x" * MiB)
    files.curve("fs", "repair-marker", "repair")
    files.curve("fs", "fsck", "repair")
    files.curve("fs", "delete", "repair", "--yes")
