"""Test that the kernel's caches never serve data or attributes that are known to be stale."""

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.random_io import opened


def test_reader_that_follows_a_log_gets_only_appended_bytes(here: Path) -> None:
    lines = [b"%068d\n" % number for number in range(150)]
    log = here / "log"
    log.touch()

    def append() -> None:
        with log.open("ab", buffering=0) as writer:
            for line in lines:
                writer.write(line)

    seen = b""
    with log.open("rb", buffering=0) as reader, ThreadPoolExecutor() as pool:
        writing = pool.submit(append)
        while not writing.done():
            seen += reader.read(1 << 20)
            time.sleep(0.002)
        writing.result()
        seen += reader.readall()
    assert seen == b"".join(lines)


def test_open_finds_the_replacement_while_the_old_file_is_open(here: Path, there: Path) -> None:
    (here / "counter").write_text("1")
    with (there / "counter").open() as old:
        (here / "new").write_text("2")
        (here / "new").rename(here / "counter")
        assert (there / "counter").read_text() == "2"
        assert Path(f"/proc/self/fd/{old.fileno()}").read_text() == "1"


def test_removing_the_old_name_of_a_renamed_directory_keeps_its_files(here: Path, there: Path) -> None:
    (there / "staging").mkdir()
    (there / "staging/file").write_text("data")
    (here / "staging").rename(here / "published")
    subprocess.run(["rm", "-rf", there / "staging"], check=True)
    assert (here / "published/file").read_text() == "data"


def test_listing_finds_a_directory_that_another_mount_has_recreated(here: Path, there: Path) -> None:
    (there / "directory").mkdir()
    (here / "directory").rmdir()
    (here / "directory/new").mkdir(parents=True)
    assert os.listdir(there / "directory") == ["new"]


@pytest.mark.parametrize("path", [".", "link/"])
def test_working_directory_can_be_listed_after_another_mount_has_renamed_it(here: Path, there: Path, path: str) -> None:
    (there / "old").mkdir()
    (there / "old/link").symlink_to(".")
    script = ["sh", "-c", 'mv "$0/old" "$0/new" && ls "$1"', str(here), path]
    assert subprocess.check_output(script, cwd=there / "old") == b"link\n"


def rotate_after_lookup(here: Path, there: Path) -> None:
    """Rename `log` to `log.1` and create a new `log`, while the other mount has the old name cached."""
    (here / "log").write_text("old")
    (here / "new").write_text("new")
    assert (there / "log").read_text() == "old"
    (there / "log").stat()
    (here / "log").rename(here / "log.1")
    (here / "new").rename(here / "log")


@pytest.mark.parametrize("then_open", ["file", "directory"])
def test_names_are_revalidated_after_a_file_has_replaced_a_directory(here: Path, there: Path, then_open: str) -> None:
    (there / "replaced").mkdir()
    (there / "old").mkdir() if then_open == "directory" else (there / "old").touch()
    (here / "replaced").rmdir()
    (here / "replaced").touch()
    (here / "old").rename(here / "new")
    with pytest.raises(NotADirectoryError):
        os.listdir(there / "replaced")
    with pytest.raises(FileNotFoundError):
        os.open(there / "old", os.O_RDONLY)


def test_file_that_another_mount_has_just_renamed_can_be_overwritten(here: Path, there: Path) -> None:
    rotate_after_lookup(here, there)
    (there / "log.1").write_text("replaced")
    assert [(there / name).read_text() for name in ("log", "log.1")] == ["new", "replaced"]


def test_file_that_another_mount_has_just_renamed_can_be_linked(here: Path, there: Path) -> None:
    rotate_after_lookup(here, there)
    (there / "link").hardlink_to(there / "log.1")
    assert [(there / name).read_text() for name in ("log", "link")] == ["new", "old"]


def test_open_finds_the_replacement_while_the_data_process_is_replaced(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    process = files.data_process(mounted.other)
    with ThreadPoolExecutor(1) as pool:
        waits_in = Path(f"/proc/self/task/{pool.submit(threading.get_native_id).result()}/wchan")
        rotate_after_lookup(mounted.one, mounted.other)
        os.kill(process, signal.SIGSTOP)
        try:
            reading = pool.submit((mounted.other / "log").read_text)
            until(lambda: "request" in waits_in.read_text())
        finally:
            files.kill(process)
        assert reading.result() == "new"


def test_lock_holder_sees_current_attributes(here: Path, there: Path) -> None:
    (here / "journal").touch()
    (here / "lock").touch()
    with (there / "lock").open() as lock:
        assert os.fstat(lock.fileno()).st_nlink == 1
        assert (there / "journal").stat().st_size == 0
        (here / "journal").write_text("undo")
        (here / "lock").unlink()
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert (there / "journal").stat().st_size == 4
        assert os.fstat(lock.fileno()).st_nlink == 0


def test_name_to_handle_at_is_not_supported(here: Path) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
    mount_id = ctypes.c_int()
    assert libc.name_to_handle_at(-1, bytes(here), handle, ctypes.byref(mount_id), 0) == -1
    assert ctypes.get_errno() == errno.EOPNOTSUPP


def test_reader_gets_only_written_bytes_from_extending_direct_writes(here: Path) -> None:
    record = mmap.mmap(-1, 100)
    record.write(b"x" * 100)
    writer = os.open(here / "log", os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
    seen = b""
    with (here / "log").open("rb", buffering=0) as reader, ThreadPoolExecutor() as pool:
        writing = pool.submit(lambda: [os.write(writer, record) for _ in range(100)])
        while not writing.done():
            seen += reader.read(1 << 20)
        writing.result()
        seen += reader.readall()
    os.close(writer)
    assert seen == b"x" * 10_000


@pytest.mark.parametrize("call", ["open", "truncate", "chmod", "link"])
def test_call_by_path_does_not_reach_a_rotated_file(here: Path, there: Path, call: str) -> None:
    (here / "log").write_text("old")
    mode = (there / "log").stat().st_mode
    (here / "log").rename(here / "log.1")
    (here / "log").write_text("new")
    if call == "open":
        (there / "log").write_text("")
    elif call == "truncate":
        os.truncate(there / "log", 0)
    elif call == "chmod":
        (there / "log").chmod(0o600)
    else:
        os.link(there / "log", there / "link")
    rotated = (there / "log.1").stat()
    assert (rotated.st_size, rotated.st_mode, rotated.st_nlink) == (3, mode, 1)


def test_lock_holder_sees_current_names(here: Path, there: Path) -> None:
    for name in ("current", "next"):
        (here / name).mkdir()
        (here / name / "version").write_text(name)
    with (there / "lock").open("w") as lock:
        assert (there / "current/version").read_text() == "current"
        (here / "current").rename(here / "previous")
        (here / "next").rename(here / "current")
        (here / "lock").unlink()
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert (there / "current/version").read_text() == "next"
        assert not (there / "lock").exists()


def test_append_mode_set_by_fcntl_keeps_the_append_of_another_mount(here: Path, there: Path) -> None:
    (here / "log").write_bytes(b"start-")
    with open(here / "log", "r+b", buffering=0) as file:
        file.read()
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        with open(there / "log", "ab") as other:
            other.write(b"theirs-")
        file.write(b"ours")
    assert (here / "log").read_bytes() == b"start-theirs-ours"


def test_flock_is_free_after_close(here: Path, there: Path) -> None:
    for _ in range(10):
        with (here / "lock").open("w") as first, (there / "lock").open("w") as second:
            fcntl.flock(first, fcntl.LOCK_EX)
            first.close()
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_locks_command_names_the_holder(files: FsPlayground, mounted: MountedFilesystem) -> None:
    with (mounted.one / "lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX, 10, 5)
        (row,) = files.data("fs", "locks", mounted.name, "/lock")
        assert (row["pid"], row["type"], row["mode"], row["range"]) == (os.getpid(), "fcntl", "write", "5-14")
        assert row["node"]


@pytest.mark.parametrize("locked", ["log", "lock"])
@pytest.mark.parametrize("call", ["read", "lseek"])
def test_first_call_after_a_lock_sees_that_an_open_file_has_grown(
    here: Path, there: Path, locked: str, call: str
) -> None:
    (here / "lock").touch()
    (here / "log").write_bytes(b"old")
    with (there / "log").open("rb", buffering=0) as reader, (there / locked).open() as lock:
        assert reader.read(100) == b"old"
        for piece in (b"new", b"x" * (mmap.PAGESIZE - 5), b"y" * 12289):
            with (here / "log").open("ab") as writer:
                writer.write(piece)
            fcntl.flock(lock, fcntl.LOCK_SH)
            if call == "read":
                assert reader.read(1 << 20) == piece
            else:
                assert reader.seek(0, os.SEEK_END) == (here / "log").stat().st_size
            fcntl.flock(lock, fcntl.LOCK_UN)


def test_locks_of_another_program_do_not_hide_a_change_of_an_open_file(here: Path, there: Path) -> None:
    (here / "data").write_bytes(b"old")
    done = threading.Event()

    def lock_repeatedly() -> None:
        with (there / "unrelated").open("w") as unrelated:
            while not done.is_set():
                fcntl.flock(unrelated, fcntl.LOCK_SH)

    with (there / "data").open("rb", 0) as reader, (there / "lock").open("w") as lock, ThreadPoolExecutor() as pool:
        locking = pool.submit(lock_repeatedly)
        try:
            for number in range(100):
                content = bytes([number]) * (1000, 1000, 3000, 2000)[number % 4]
                (here / "data").write_bytes(content)
                fcntl.flock(lock, fcntl.LOCK_SH)
                assert os.pread(reader.fileno(), 4096, 0) == content
        finally:
            done.set()
        locking.result()


@pytest.mark.parametrize("flags", [0, os.O_DIRECT], ids=["cached", "direct"])
def test_rwf_append_under_a_lock_keeps_the_appends_of_another_mount(here: Path, there: Path, flags: int) -> None:
    lines = [b"line %d\n" % number for number in range(6)]
    descriptors = [os.open(place / "log", os.O_WRONLY | os.O_CREAT | flags) for place in (here, there)]
    try:
        for number, line in enumerate(lines):
            descriptor = descriptors[number % 2]
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            os.pwritev(descriptor, [line], 0, os.RWF_APPEND)
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    assert (here / "log").read_bytes() == b"".join(lines)


@contextmanager
def slow_removals(files: FsPlayground, mounted: MountedFilesystem, name: str) -> Iterator[None]:
    """Freeze the other mount while it caches a name, so that the reply to the removal of that name takes a second."""
    process = files.data_process(mounted.other)
    (mounted.other / name).stat()
    os.kill(process, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(process, signal.SIGCONT)


def test_permissions_are_current_while_a_file_loses_one_of_its_names(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    kept, removed = mounted.one / "kept", mounted.one / "removed"
    kept.touch(0o755)
    removed.hardlink_to(kept)
    with opened(kept, os.O_PATH) as descriptor:
        (mounted.other / kept.name).chmod(0o644)
        with slow_removals(files, mounted, removed.name), ThreadPoolExecutor(1) as pool:
            removing = pool.submit(removed.unlink)
            time.sleep(0.2)
            assert not os.access(f"/proc/self/fd/{descriptor}", os.X_OK)
            removing.result()


@pytest.mark.parametrize(
    ("removal", "look", "path"),
    [("unlink", "stat", "kept"), ("unlink", "list", "directory/kept"), ("rename", "stat", "directory/kept")],
)
def test_file_that_is_looked_at_while_it_loses_one_of_its_names_can_be_linked(
    files: FsPlayground, mounted: MountedFilesystem, removal: str, look: str, path: str
) -> None:
    """The kernel decrements its link count after a removal, and refuses to link a file for which that gives 0."""
    kept, removed, other = (mounted.one / name for name in (path, "removed", "other"))
    kept.parent.mkdir(exist_ok=True)
    kept.touch()
    other.touch()
    removed.hardlink_to(kept)
    with slow_removals(files, mounted, removed.name), ThreadPoolExecutor(1) as pool:
        with opened(kept.parent, os.O_RDONLY) as directory:
            removing = pool.submit(removed.unlink) if removal == "unlink" else pool.submit(other.rename, removed)
            while not removing.done():
                os.stat(kept.name, dir_fd=directory) if look == "stat" else os.listdir(directory)
                time.sleep(0.02)
        removing.result()
    (mounted.one / "new").hardlink_to(kept)
    assert kept.stat().st_nlink == 2


@pytest.mark.slow
@pytest.mark.parametrize("lock_path", ["lock", "directory/lock"])
def test_lock_file_that_both_mounts_poll_can_be_linked_repeatedly(here: Path, there: Path, lock_path: str) -> None:
    """Link and unlink a lock file, as mail programs do, while both mounts stat it. No link may fail with ENOENT.

    An unlink waits for the other mount if that has cached the name, so a stat can overlap it. This happens only by
    chance, which is why the test needs many rounds.
    """
    own, lock = here / "own", here / lock_path
    lock.parent.mkdir(exist_ok=True)
    own.touch()

    def lock_and_unlock() -> None:
        for _ in range(1000):
            lock.hardlink_to(own)
            (there / lock_path).stat()  # so that the other mount has cached the name
            lock.unlink()

    def poll(path: Path) -> None:
        while not locking.done():
            path.exists()

    with ThreadPoolExecutor(3) as pool:
        locking = pool.submit(lock_and_unlock)
        list(pool.map(poll, [own, there / lock_path]))
        locking.result()
