"""Test that a call on one mount sees every change that has returned on another, although its kernel caches metadata."""

import os
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from testkit.playground.fs_cluster import read_metric
from tests.integration.fs.cluster import METASERVERS, FsPlayground, MountedFilesystem, until

GIT = "git -c user.name=n -c user.email=n@example.com -c safe.directory='*' -c gc.auto=0"
USER = 1000


def sh(script: str, directory: Path, *, check: bool = True) -> str:
    return subprocess.run(["bash", "-ec", script], cwd=directory, check=check, capture_output=True, text=True).stdout


@contextmanager
def as_user(directory: Path) -> Iterator[Callable[[str], bytes]]:
    """Yield a function that reads a file below `directory` as an ordinary user."""
    descriptor = os.open(directory, os.O_RDONLY)

    def read(name: str) -> bytes:
        os.seteuid(USER)
        try:
            with open(os.open(name, os.O_RDONLY, dir_fd=descriptor), "rb") as file:
                return file.read()
        finally:
            os.seteuid(0)

    try:
        yield read
    finally:
        os.close(descriptor)


def rotate(directory: Path) -> None:
    (directory / "current").rename(directory / "previous")
    (directory / "current").mkdir()


def expired_invalidations(files: FsPlayground) -> float:
    name = "curve_metaserver_invalidations_total"
    layout = files.playground.layout()
    return sum(read_metric(layout, server, name, outcome="expired") for server in METASERVERS)


def test_git_checkout_keeps_an_edit_from_another_mount(here: Path, there: Path) -> None:
    sh(
        f"{GIT} init -qb main; echo one > f; {GIT} add f; {GIT} commit -qm one; {GIT} checkout -qb two; echo two > f;"
        f"{GIT} commit -qam two; {GIT} checkout -q main; touch -d 2020-01-01 f; {GIT} status",
        there,
    )
    (there / "f").stat()
    (here / "f").write_text("an hour of work\n")
    sh(f"{GIT} checkout -q two", there, check=False)
    assert (here / "f").read_text() == "an hour of work\n"


def test_running_git_finds_a_branch_that_another_mount_has_packed(here: Path, there: Path) -> None:
    commit = f"{GIT} commit -q --allow-empty -m next"
    newest = sh(f"{GIT} init -qb main; {commit}; {GIT} pack-refs --all; {commit}; {GIT} rev-parse main", here).strip()
    with subprocess.Popen(
        f"{GIT} cat-file --batch-check", shell=True, cwd=there, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as reader:

        def resolve() -> str:
            print("main", file=reader.stdin, flush=True)
            return reader.stdout.readline().split()[0]

        assert resolve() == newest
        (there / ".git/packed-refs").stat()
        sh(f"{GIT} pack-refs --all", here)
        assert [resolve(), resolve()] == [newest, newest]


def test_write_does_not_reach_a_rotated_directory(here: Path, there: Path) -> None:
    (here / "current").mkdir()
    (here / "current/model").write_text("last good model")
    (there / "current/model").stat()
    rotate(here)
    (there / "current/model").write_text("new")
    assert [(here / name / "model").read_text() for name in ("previous", "current")] == ["last good model", "new"]


@pytest.mark.parametrize("moved", ["todo/job/work", "todo/job"], ids=["directory", "its parent"])
def test_path_leaves_a_moved_directory_through_its_new_parent(here: Path, there: Path, moved: str) -> None:
    sh("mkdir -p todo/job/work done", here)
    directory = os.open(there / "todo/job/work", os.O_RDONLY)
    try:
        (here / moved).rename(here / "done/moved")
        os.mkdir("../result" if moved.endswith("work") else "../../result", dir_fd=directory)
    finally:
        os.close(directory)
    assert sorted(os.listdir(here / "done")) == ["moved", "result"]


def test_filled_file_does_not_look_empty(here: Path, there: Path) -> None:
    (here / "result").touch()
    (there / "result").stat()
    (here / "result").write_text("42\n")
    sh("[ -s result ] || rm result", there)
    assert os.listdir(here) == ["result"]


@pytest.mark.parametrize("protected", ["directory", "directory/key"])
def test_revoked_permission_applies_at_once(here: Path, there: Path, protected: str) -> None:
    (here / "directory").mkdir()
    (here / "directory/key").write_text("public")
    with as_user(there) as read:
        assert read("directory/key") == b"public"
        (here / protected).chmod(0o700)
        with pytest.raises(PermissionError):
            read("directory/key")


def acl(user_permissions: int) -> bytes:
    """Encode an ACL that gives USER these permissions, and always has the same mode."""
    entries = [(0x01, 6, -1), (0x02, user_permissions, USER), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


@pytest.mark.parametrize("is_renamed", [False, True], ids=["cached", "renamed-after-the-timeout"])
def test_revoked_acl_applies_at_once(here: Path, there: Path, is_renamed: bool) -> None:
    name = "key"
    (here / name).write_text("public")
    os.setxattr(here / name, "system.posix_acl_access", acl(4))
    with as_user(there) as read, (there / name).open():
        assert read(name) == b"public"
        if is_renamed:
            time.sleep(1.3)
            name = (here / name).rename(here / "moved").name
        os.setxattr(here / name, "system.posix_acl_access", acl(0))
        with pytest.raises(PermissionError):
            read(name)


def test_extended_attribute_appears_after_a_listing(here: Path, there: Path) -> None:
    (here / "file").touch()
    os.listdir(there)
    assert os.listxattr(there / "file") == []
    os.setxattr(here / "file", "user.state", b"done")
    assert os.getxattr(there / "file", "user.state") == b"done"


def test_replaced_symbolic_link_is_followed_to_its_new_target(here: Path, there: Path) -> None:
    for release in map(str, range(10)):
        (here / release).mkdir()
        (here / release / "version").write_text(release)
        (here / "next").symlink_to(release)
        (here / "next").rename(here / "current")
        assert (there / "current/version").read_text() == release


def test_names_that_were_cached_under_a_write_lease_are_invalidated(here: Path, there: Path) -> None:
    names = [str(number) for number in range(20)]
    for name in names:
        (there / name).mkdir()
    for name in names:
        (here / name).rmdir()
        assert not (there / name).exists()


def test_attributes_that_were_cached_under_a_read_lease_are_invalidated(here: Path, there: Path) -> None:
    names = [str(number) for number in range(100)]
    for name in names:
        (here / name).touch()
    for name in names:
        (there / name).stat()
    # The kernel's copies time out, so that the next ones come from the lease.
    time.sleep(1.3)
    for name in names:
        (there / name).stat()
    for name in names[-10:]:
        (here / name).chmod(0o600)
        assert (there / name).stat().st_mode & 0o777 == 0o600


def test_open_file_sees_each_append_of_another_mount(here: Path, there: Path) -> None:
    with (here / "log").open("ab", buffering=0) as writer, (there / "log").open("rb", buffering=0) as reader:
        for number in range(50):
            writer.write(b"%d\n" % number)
            assert reader.read(100) == b"%d\n" % number
            assert reader.read(100) == b""


@pytest.mark.parametrize("then", ["fchmod", "ftruncate", "restore mtime"])
def test_open_file_sees_an_overwrite_that_keeps_its_size(here: Path, there: Path, then: str) -> None:
    (here / "file").write_bytes(b"old")
    before = (here / "file").stat()
    with (there / "file").open("r+b", buffering=0) as reader:
        assert reader.read(3) == b"old"
        with (here / "file").open("r+b") as writer:
            writer.write(b"new")
        if then == "fchmod":
            os.fchmod(reader.fileno(), 0o600)
        elif then == "ftruncate":
            reader.truncate(3)
        else:
            os.utime(here / "file", ns=(before.st_atime_ns, before.st_mtime_ns))
        assert os.pread(reader.fileno(), 3, 0) == b"new"
        assert os.fstat(reader.fileno()).st_mtime_ns == (here / "file").stat().st_mtime_ns


def test_mounts_that_replace_the_same_name_do_not_keep_blocking_each_other(
    files: FsPlayground, here: Path, there: Path
) -> None:
    def replace_repeatedly(directory: Path, temporary: str) -> None:
        for _ in range(30):
            (directory / temporary).touch()
            (directory / temporary).rename(directory / "state")

    before = expired_invalidations(files)
    with ThreadPoolExecutor() as pool:
        list(pool.map(replace_repeatedly, (here, there), "ab"))
    assert (here / "state").stat().st_ino == (there / "state").stat().st_ino
    assert expired_invalidations(files) - before <= 6


def cache_current(mounted: MountedFilesystem) -> int:
    """Create the directory `current`, and return its inode number once both mounts have cached it without a lease."""
    (mounted.one / "current").mkdir()
    return (mounted.other / "current").stat().st_ino


def test_frozen_mount_delays_a_change_only_until_its_cache_times_out(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    process = files.data_process(mounted.other)
    before = expired_invalidations(files)
    old = cache_current(mounted)
    os.kill(process, signal.SIGSTOP)
    try:
        rotate(mounted.one)
        assert expired_invalidations(files) - before <= 1
    finally:
        os.kill(process, signal.SIGCONT)
    assert (mounted.other / "current").stat().st_ino != old


_STARVED_READER = """
import os, sys
os.sched_setaffinity(0, [int(sys.argv[2])])
os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
print(flush=True)
input()
os.access(sys.argv[1], os.F_OK)
"""
_BUSY_LOOP = """
import os, sys, time
os.sched_setaffinity(0, [int(sys.argv[2])])
os.nice(-20)
end = time.monotonic() + float(sys.argv[1])
print(flush=True)
while time.monotonic() < end:
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [True, False], ids=["expired name", "new name"])
@pytest.mark.parametrize(("starved_for", "change_after"), [(0.3, 0.05), (2.5, 0.05), (2.5, 2.0)])
def test_rename_is_seen_although_a_thread_processes_its_lookup_late(
    mounted: MountedFilesystem, is_known: bool, starved_for: float, change_after: float
) -> None:
    """Sending the request uses up the reader's share of a busy CPU, so it cannot run when the reply comes."""
    current = mounted.other / "current"
    cpu = max(os.sched_getaffinity(0))

    def start(script: str, argument: object) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", script, str(argument), str(cpu)]
        started = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        assert started.stdout.readline()
        return started

    (mounted.one / "current").mkdir()
    old = (current if is_known else mounted.one / "current").stat().st_ino
    with start(_STARVED_READER, current) as reader:
        time.sleep(HOLD_SECONDS)
        # The root's attributes are then cached, so that the lookup is the reader's only request.
        mounted.other.stat()
        with start(_BUSY_LOOP, starved_for):
            reader.stdin.write(b"\n")
            time.sleep(change_after)
            rotate(mounted.one)
    assert current.stat().st_ino != old


@pytest.mark.parametrize("by_descriptor", [False, True])
def test_directory_that_another_mount_has_moved_can_be_moved_on(here: Path, there: Path, by_descriptor: bool) -> None:
    """Linux cannot move its old entry for the directory during a rename, because both need the same lock."""
    for name in ("a", "a/job", "b", "c"):
        (here / name).mkdir()
    (there / "a/job").stat()
    (here / "a/job").rename(here / "b/job")
    if by_descriptor:
        source, target = (os.open(there / name, os.O_DIRECTORY) for name in "bc")
        try:
            os.rename("job", "job", src_dir_fd=source, dst_dir_fd=target)
        finally:
            os.close(source)
            os.close(target)
    else:
        (there / "b/job").rename(there / "c/job")
    assert [os.listdir(here / name) for name in "abc"] == [[], [], ["job"]]


@pytest.mark.slow
def test_change_is_seen_after_the_data_process_was_replaced(files: FsPlayground, mounted: MountedFilesystem) -> None:
    process = files.data_process(mounted.other)
    old = cache_current(mounted)
    files.kill(process)
    rotate(mounted.one)
    assert (mounted.other / "current").stat().st_ino != old


@pytest.mark.slow
def test_new_data_process_follows_a_moved_directory_in_a_quota_directory(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    files.curve("fs", "quota", mounted.name, "--directory", "claim", "--size", "1Gi")
    sh("mkdir -p claim/todo/job claim/done", mounted.one)
    directory = os.open(mounted.other / "claim/todo/job", os.O_PATH)
    try:
        files.kill(files.data_process(mounted.other))
        sh("mv claim/todo/job claim/done", mounted.one)
        os.mkdir("../result", dir_fd=directory)
    finally:
        os.close(directory)
    assert sorted(os.listdir(mounted.one / "claim/done")) == ["job", "result"]


@pytest.mark.slow
def test_quota_directory_that_the_administrator_has_deleted_disappears(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    files.curve("fs", "quota", mounted.name, "--directory", "claim", "--size", "1Gi")
    with ThreadPoolExecutor() as pool:
        deleting = pool.submit(files.curve, "fs", "delete-directory", mounted.name, "claim", "--yes", "--purge")
        # Keep the name cached until the command has returned.
        until(lambda: ((mounted.other / "claim").exists(), deleting.done())[1])
        deleting.result()
    assert not (mounted.other / "claim").exists()
