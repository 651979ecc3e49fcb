"""Test POSIX semantics within one mount and between two mounts."""

import ctypes
import errno
import fcntl
import itertools
import mmap
import os
import random
import signal
import sqlite3
import stat
import statistics
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from curve_storage.fs.protocol.model import CHUNK_SIZE
from curve_storage.units import GiB, MiB
from tests.integration.fs.cluster import until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

NOBODY = 65534
FLOCK = struct.Struct("hhqqi4x")


@contextmanager
def as_user(uid: int, *more_groups: int) -> Iterator[None]:
    groups = os.getgroups()
    os.setgroups(more_groups)
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


@contextmanager
def refused(number: int) -> Iterator[None]:
    with pytest.raises(OSError) as raised:
        yield
    assert raised.value.errno == number, raised.value


@contextmanager
def opened(path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> Iterator[int]:
    file = os.open(path, flags, 0o644)
    try:
        yield file
    finally:
        os.close(file)


# ---- open(2) flags

ACCEPTED = ("NOCTTY", "TRUNC", "NONBLOCK", "DSYNC", "SYNC", "ASYNC", "DIRECT", "NOATIME", "CLOEXEC", "LARGEFILE")
CASES = {
    "create": ("new", 0, os.O_CREAT | os.O_WRONLY, 0),
    "exclusive": ("file", 0o666, os.O_CREAT | os.O_EXCL, errno.EEXIST),
    "read of write-only": ("file", 0o200, os.O_RDONLY, errno.EACCES),
    "append to read-only": ("file", 0o400, os.O_WRONLY | os.O_APPEND, errno.EACCES),
    "both of read-only": ("file", 0o400, os.O_RDWR, errno.EACCES),
    "both": ("file", 0o777, os.O_RDWR, 0),
    "append": ("file", 0o600, os.O_WRONLY | os.O_APPEND, 0),
    "directory of a file": ("file", 0o600, os.O_DIRECTORY, errno.ENOTDIR),
    "directory": (".", 0, os.O_DIRECTORY, 0),
    "path": ("file", 0, os.O_PATH, 0),
    "no follow": ("link", 0o600, os.O_NOFOLLOW, errno.ELOOP),
    "no follow with path": ("link", 0o600, os.O_NOFOLLOW | os.O_PATH, 0),
    "missing": ("new", 0, os.O_RDONLY, errno.ENOENT),
    **{name: ("file", 0o600, os.O_RDWR | getattr(os, f"O_{name}"), 0) for name in ACCEPTED},
}
SHOWN = os.O_ACCMODE | os.O_APPEND | os.O_NONBLOCK | os.O_SYNC | os.O_DIRECT | os.O_NOATIME | os.O_PATH


@pytest.mark.parametrize("case", CASES)
def test_open_flags_are_honored_or_fail_with_expected_errno(here: Path, case: str) -> None:
    name, mode, flags, error = CASES[case]
    with as_user(NOBODY):
        (here / "file").write_bytes(b"sixteen bytes ..")
        (here / "file").chmod(mode)
        (here / "link").symlink_to("file")
        if error:
            with refused(error):
                os.open(here / name, flags)
            return
        with opened(here / name, flags) as file:
            assert fcntl.fcntl(file, fcntl.F_GETFL) & SHOWN == flags & SHOWN
            if flags & os.O_PATH:
                with refused(errno.EBADF):
                    os.write(file, b"x")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (os.O_WRONLY, b"new3456789"),
        (os.O_WRONLY | os.O_CREAT, b"new3456789"),
        (os.O_WRONLY | os.O_NONBLOCK | os.O_ASYNC | os.O_NOCTTY | os.O_NOATIME, b"new3456789"),
        (os.O_WRONLY | os.O_TRUNC, b"new"),
        (os.O_WRONLY | os.O_CREAT | os.O_TRUNC, b"new"),
        (os.O_WRONLY | os.O_APPEND, b"0123456789new"),
        (os.O_WRONLY | os.O_APPEND | os.O_TRUNC, b"new"),
    ],
)
def test_open_flags_decide_what_a_write_replaces(here: Path, there: Path, flags: int, expected: bytes) -> None:
    (there / "file").write_bytes(b"0123456789")
    with opened(here / "file", flags) as file:
        os.write(file, b"new")
    assert (there / "file").read_bytes() == (here / "file").read_bytes() == expected


@pytest.mark.parametrize("flag", ["O_SYNC", "O_DSYNC", "O_DIRECT", "O_APPEND"])
def test_synchronous_write_is_committed_before_the_file_is_closed(here: Path, there: Path, flag: str) -> None:
    (here / "file").touch()
    with opened(there / "file", os.O_DIRECT) as reader, opened(here / "file", os.O_RDWR | getattr(os, flag)) as writer:
        os.write(writer, b"committed")
        assert os.pread(reader, 100, 0) == b"committed"


def test_mount_announces_noatime_and_only_the_owner_may_pass_the_flag(here: Path) -> None:
    """Reads never change the access time, so `O_NOATIME` itself has nothing left to do."""
    assert os.statvfs(here).f_flag & os.ST_NOATIME
    (here / "file").touch(0o644)
    with as_user(NOBODY), refused(errno.EPERM):
        os.open(here / "file", os.O_RDONLY | os.O_NOATIME)


def test_two_descriptors_of_a_file_have_their_own_flags_and_offsets(here: Path) -> None:
    (here / "file").write_bytes(b"0123456789")
    with opened(here / "file", os.O_RDWR) as plain, opened(here / "file", os.O_WRONLY | os.O_APPEND) as appending:
        assert os.read(plain, 2) == b"01"
        os.write(appending, b"end")
        os.write(plain, b"xx")
        assert [fcntl.fcntl(each, fcntl.F_GETFL) & SHOWN for each in (plain, appending)] == [
            os.O_RDWR,
            os.O_WRONLY | os.O_APPEND,
        ]
        assert [os.lseek(each, 0, os.SEEK_CUR) for each in (plain, appending)] == [4, 13]
    assert (here / "file").read_bytes() == b"01xx456789end"


def test_next_open_on_any_mount_sees_overwritten_content(here: Path, there: Path) -> None:
    for content in (b"sixteen bytes ..", b"aaa", b"bbb", b"longer than all before it" * 1000, b""):
        (here / "file").write_bytes(content)
        assert (there / "file").read_bytes() == (here / "file").read_bytes() == content


@pytest.mark.parametrize("call", ["sendfile", "copy_file_range"])
def test_copy_after_open_includes_data_added_on_another_mount(here: Path, there: Path, call: str) -> None:
    (here / "file").write_bytes(b"1")
    with opened(there / "copy") as copy:
        assert (there / "file").read_bytes() == b"1"
        (here / "file").write_bytes(b"12345")
        with opened(there / "file", os.O_RDONLY) as file:
            assert (os.sendfile(copy, file, 0, 99) if call == "sendfile" else os.copy_file_range(file, copy, 99)) == 5


def test_file_replaced_by_rename_is_visible_on_other_mount_immediately(here: Path, there: Path) -> None:
    for number in range(5):
        (here / "new").write_text(str(number))
        (here / "new").rename(here / "file")
        assert (there / "file").read_text() == str(number)


def test_chmod_and_setxattr_by_path_apply_to_file_replaced_on_another_mount(here: Path, there: Path) -> None:
    for change in (lambda path: path.chmod(0o600), lambda path: os.setxattr(path, "user.mark", b"")):
        (here / "file").touch()
        (here / "new").touch()
        (there / "file").stat()
        (here / "new").rename(here / "file")
        before = (here / "file").stat().st_ctime_ns
        change(there / "file")
        assert (here / "file").stat().st_ctime_ns > before
    with opened(here / "file") as file:
        (here / "file").unlink()
        os.fchmod(file, 0o400)


def test_recreated_directory_is_visible_on_other_mount_immediately(here: Path, there: Path) -> None:
    (here / "build").mkdir()
    with opened(there / "build", os.O_DIRECTORY) as old:
        (here / "build").rmdir()
        (here / "build").mkdir()
        (here / "build" / "result").write_text("new")
        assert (there / "build" / "result").read_text() == "new"
        # The old directory must return ENOENT, which `rm -rf` ignores.
        with ThreadPoolExecutor(1) as another, refused(errno.ENOENT):
            another.submit(os.unlink, "result", dir_fd=old).result()


def test_concurrent_appends_from_two_mounts_are_atomic(here: Path, there: Path) -> None:
    def append(number: int) -> None:
        with opened((here, there)[number % 2] / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT) as file:
            for count in range(40):
                os.write(file, f"{number} {count} {'.' * 300}\n".encode())

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append, range(4)))
    expected = sorted(f"{number} {count} {'.' * 300}" for number in range(4) for count in range(40))
    assert sorted((there / "log").read_text().splitlines()) == expected


def test_append_crosses_chunk_boundary(here: Path, there: Path) -> None:
    with opened(here / "file", os.O_WRONLY | os.O_APPEND | os.O_CREAT) as file:
        os.truncate(there / "file", CHUNK_SIZE - 3)
        os.write(file, b"across")
    with opened(there / "file") as file:
        assert os.pread(file, 100, CHUNK_SIZE - 4) == b"\0across"


def test_unaligned_direct_io_is_visible_on_other_mount_immediately(here: Path, there: Path) -> None:
    flags = os.O_RDWR | os.O_CREAT | os.O_DIRECT
    with opened(here / "file", flags) as writer, opened(there / "file", flags) as reader:
        for content in (b"a" * 4095, b"b" * 70_001):
            os.pwrite(writer, content, 0)
            assert os.pread(reader, len(content), 0) == content


def test_o_tmpfile_is_not_listed_until_linked(here: Path, there: Path) -> None:
    with opened(here, os.O_TMPFILE | os.O_RDWR) as file:
        os.write(file, b"kept")
        assert os.listdir(there) == [] and os.fstat(file).st_nlink == 0
        assert ctypes.CDLL(None).linkat(file, b"", -100, bytes(here / "named"), 0x1000) == 0
    assert (there / "named").read_bytes() == b"kept" and (there / "named").stat().st_nlink == 1


# ---- names and attributes


def test_timestamps_have_nanosecond_precision_and_reads_do_not_change_them(here: Path, there: Path) -> None:
    with opened(here / "file") as file:
        os.write(file, b"as tar does it")
        os.utime(file, ns=(-1_500_000_001, 1_234_567_890_123_456_789))
    (there / "file").read_bytes()
    info = (there / "file").stat()
    assert (info.st_atime_ns, info.st_mtime_ns) == (-1_500_000_001, 1_234_567_890_123_456_789)


def test_hard_links_share_their_data_and_a_renamed_directory_keeps_its_inodes(here: Path, there: Path) -> None:
    (here / "old" / "below").mkdir(parents=True)
    (here / "old" / "below" / "file").write_bytes(b"first")
    os.link(here / "old" / "below" / "file", here / "link")
    (here / "symbolic").symlink_to("new/below/file")
    inside = ("", "below", "below/file")
    before = [(here / "old" / each).stat().st_ino for each in inside]
    (here / "old").rename(here / "new")
    (there / "link").write_bytes(b"second")
    assert [(there / "new" / each).stat().st_ino for each in inside] == before
    assert (here / "symbolic").read_bytes() == b"second" and (there / "link").stat().st_nlink == 2
    assert sorted(os.listdir(there)) == ["link", "new", "symbolic"]


def test_file_names_allow_arbitrary_bytes_up_to_length_255(here: Path, there: Path) -> None:
    name = bytes(range(1, 256)).replace(b"/", b"\xff")
    os.mkdir(bytes(here) + b"/" + name)
    assert os.listdir(bytes(there)) == [name]
    with refused(errno.ENAMETOOLONG):
        os.mkdir(here / ("x" * 256))


def test_readdir_returns_each_entry_once_during_renames_and_creates(here: Path) -> None:
    names = [f"{number:0200}" for number in range(400)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: os.mknod(here / name), names))
    met = []
    for entry in os.scandir(here):
        met.append(entry.name)
        if len(met) % 10 == 1:
            os.rename(entry.path, f"{entry.path}.old")
            os.mknod(f"{entry.path}.new")
    assert sorted(met) == names


def test_renames_on_two_mounts_cannot_create_directory_cycle(here: Path, there: Path) -> None:
    for name in "ab":
        (here / name).mkdir()
    with opened(there / "a", os.O_DIRECTORY) as a, opened(there, os.O_DIRECTORY) as top:
        (here / "a").rename(here / "b" / "a")
        with refused(errno.EINVAL):
            os.rename("b", "b", src_dir_fd=top, dst_dir_fd=a)


def test_sticky_setgid_and_setuid_bits_follow_posix(here: Path, there: Path) -> None:
    os.chown(here, 0, 4711)
    here.chmod(0o3777)
    (here / "folder").mkdir()
    assert (there / "folder").stat().st_gid == 4711 and (there / "folder").stat().st_mode & stat.S_ISGID
    for flags in (os.O_WRONLY, os.O_WRONLY | os.O_APPEND):
        (here / "program").touch()
        (here / "program").chmod(0o6777)
        with as_user(NOBODY), opened(here / "program", flags) as file:
            os.write(file, b"changed")
        assert stat.S_IMODE((here / "program").stat().st_mode) == 0o777
    with as_user(NOBODY), refused(errno.EPERM):
        (here / "program").unlink()


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT], ids=["plain", "append", "direct"])
def test_write_clears_file_capabilities(here: Path, flags: int) -> None:
    (here / "program").touch()
    os.setxattr(here / "program", "security.capability", struct.pack("<5I", 0x2000001, 1 << 13, 0, 0, 0))
    os.setxattr(here / "program", "user.other", b"")
    with opened(here / "program", os.O_WRONLY | flags) as file:
        os.write(file, b"changed")
        os.write(file, b"again")
    assert os.listxattr(here / "program") == ["user.other"]


def acl(*entries: tuple[int, int, int]) -> bytes:
    return (2).to_bytes(4, "little") + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def test_acls_are_inherited_and_follow_the_mode(here: Path, there: Path) -> None:
    default = acl((1, 7, -1), (2, 6, NOBODY), (4, 0, -1), (16, 7, -1), (32, 0, -1))
    os.setxattr(here, "system.posix_acl_default", default)
    (here / "file").write_text("for nobody")
    (here / "folder").mkdir()
    assert stat.S_IMODE((there / "file").stat().st_mode) == 0o660, "no umask beside a default ACL"
    assert os.getxattr(there / "folder", "system.posix_acl_default") == default
    with as_user(NOBODY):
        assert (there / "file").read_text() == "for nobody"
    with as_user(NOBODY - 1), refused(errno.EACCES):
        (there / "file").read_text()
    (there / "file").chmod(0o600)
    with as_user(NOBODY), refused(errno.EACCES):
        (there / "file").read_text()


def test_extended_attributes_respect_namespaces_and_flags(here: Path, there: Path) -> None:
    os.setxattr(here, "user.large", b"x" * 65536)
    os.setxattr(here, "trusted.secret", b"")
    assert os.getxattr(there, "user.large") == b"x" * 65536 and os.getxattr(there, "trusted.secret") == b""
    with as_user(NOBODY):
        assert os.listxattr(there) == ["user.large"]
    with refused(errno.EEXIST):
        os.setxattr(there, "user.large", b"", os.XATTR_CREATE)
    with refused(errno.EOPNOTSUPP):
        os.setxattr(there, "unguarded.name", b"")


def test_readdir_cache_does_not_hide_new_xattrs_after_open_or_local_change(here: Path, there: Path) -> None:
    for name in ("own", "foreign"):
        (here / name).touch()
    assert sorted(os.listdir(there)) == ["foreign", "own"]
    os.setxattr(here / "foreign", "user.a", b"1")
    with opened(there / "foreign") as file:
        assert os.getxattr(file, "user.a") == b"1"
    os.setxattr(there / "own", "user.b", b"2")
    assert os.listxattr(there / "own") == ["user.b"]


# ---- contents


def test_holes_use_no_space_and_are_reported_by_lseek(here: Path, there: Path) -> None:
    with opened(here / "file") as file:
        os.pwrite(file, b"x" * 4096, 100 * GiB)
        os.ftruncate(file, 200 * GiB)
    with opened(there / "file", os.O_RDONLY) as file:
        assert os.fstat(file).st_blocks == 8
        assert os.lseek(file, 0, os.SEEK_DATA) == 100 * GiB
        assert os.lseek(file, 100 * GiB, os.SEEK_HOLE) == 100 * GiB + 4096
        with refused(errno.ENXIO):
            os.lseek(file, 101 * GiB, os.SEEK_DATA)


@pytest.mark.parametrize("create", ["fallocate -l", "truncate -s"])
@pytest.mark.parametrize("copy", ["cp data copy", "tar -Scf archive data && tar -xOf archive > copy"])
def test_programs_that_skip_holes_copy_what_a_mapping_has_written(here: Path, create: str, copy: str) -> None:
    data = random.Random(1).randbytes(2 * MiB)
    subprocess.run([*create.split(), str(len(data)), here / "data"], check=True)
    # Start the child first, because closing an inherited descriptor would write the pages back.
    with subprocess.Popen(f"read go; {copy}", shell=True, cwd=here, stdin=subprocess.PIPE) as child:
        # This makes the kernel cache `st_blocks`.
        (here / "data").stat()
        with opened(here / "data") as file:
            mapping = mmap.mmap(file, 0)
        with mapping:
            mapping[:] = data
            child.communicate(b"\n")
    assert not child.returncode and (here / "copy").read_bytes() == data


def test_a_large_file_is_copied_and_mapped(here: Path, there: Path) -> None:
    data = random.Random(1).randbytes(MiB + 1) * 70
    (here / "file").write_bytes(data)
    with opened(there / "file") as source, opened(there / "copy") as copy:
        while os.copy_file_range(source, copy, GiB):
            pass
        with mmap.mmap(copy, 0) as memory:
            memory[CHUNK_SIZE - 2 : CHUNK_SIZE + 2] = b"edge"
    assert (here / "copy").read_bytes() == data[: CHUNK_SIZE - 2] + b"edge" + data[CHUNK_SIZE + 2 :]


def test_executable_runs_from_mount(here: Path, there: Path) -> None:
    (here / "echo").write_bytes(Path("/bin/echo").read_bytes())
    (here / "echo").chmod(0o755)
    assert subprocess.check_output([there / "echo", "runs"]) == b"runs\n"


# ---- locks


def test_ranges_are_locked_across_mounts_until_any_descriptor_is_closed(here: Path, there: Path) -> None:
    with opened(here / "file") as one, opened(there / "file") as other:
        fcntl.lockf(one, fcntl.LOCK_EX, 100, 0)
        fcntl.lockf(one, fcntl.LOCK_UN, 10, 40)
        fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 40)
        found = FLOCK.unpack(fcntl.fcntl(other, fcntl.F_GETLK, FLOCK.pack(fcntl.F_RDLCK, 0, 45, 0, 0)))
        assert found[:4] == (fcntl.F_WRLCK, 0, 50, 50)
        with refused(errno.EAGAIN):
            fcntl.lockf(other, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 99)
        # flock locks are independent of fcntl locks.
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        (here / "file").read_bytes()
        fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_ofd_lock_is_released_when_its_file_is_closed(here: Path, there: Path) -> None:
    whole = FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
    with opened(here / "file"), opened(there / "file") as other:
        with opened(here / "file") as one:
            fcntl.fcntl(one, fcntl.F_OFD_SETLK, whole)
            with refused(errno.EAGAIN):
                fcntl.fcntl(other, fcntl.F_OFD_SETLK, whole)
        fcntl.fcntl(other, fcntl.F_OFD_SETLKW, whole)


BUSY_WORKER = """
import fcntl, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR)
for number in range(1 << 30):
    fcntl.flock(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % number, 0)
    time.sleep(0.02)
    fcntl.flock(file, fcntl.LOCK_UN)
"""


@pytest.mark.parametrize("mount", ["same", "other"])
def test_worker_that_relocks_at_once_does_not_starve_a_waiter(here: Path, there: Path, mount: str) -> None:
    # The file has its final size, because a read without the lock may see new bytes together with the old size.
    (here / "file").write_bytes(b"%9d" % 0)
    path = (here if mount == "same" else there) / "file"
    with subprocess.Popen([sys.executable, "-c", BUSY_WORKER, here / "file"]) as worker, path.open("rb", 0) as file:
        try:
            until(lambda: int(path.read_bytes()) > 20)
            rounds = []
            for _ in range(10):
                fcntl.flock(file, fcntl.LOCK_EX)
                rounds.append(int(os.pread(file.fileno(), 9, 0)))
                fcntl.flock(file, fcntl.LOCK_UN)
        finally:
            worker.kill()
    # The two normally alternate. The worker gets extra rounds only while the waiter's request is on its way.
    assert statistics.median(later - earlier for earlier, later in itertools.pairwise(rounds)) == 1, rounds


def test_process_blocked_on_lock_can_be_terminated(here: Path, there: Path) -> None:
    waiting = f"import fcntl; file = open({str(there / 'file')!r}); print(flush=True); fcntl.flock(file, fcntl.LOCK_EX)"
    with opened(here / "file") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with subprocess.Popen([sys.executable, "-c", waiting], stdout=subprocess.PIPE) as waiter:
            assert waiter.stdout is not None and waiter.stdout.readline()
            until(lambda: Path(f"/proc/{waiter.pid}/stat").read_text().split()[2] == "S")
            waiter.terminate()
            assert waiter.wait(30) == -signal.SIGTERM


_UNDER_A_TIMER = """
import ctypes, fcntl, os, signal, sys
libc, folder, errors = ctypes.CDLL(None, use_errno=True), sys.argv[1], set()  # Python would repeat the calls
file = os.open(folder + "/file", os.O_RDWR | os.O_CREAT)
fcntl.flock(file, fcntl.LOCK_EX)
os.write(file, bytes(4 << 20))
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
for number in range(300):
    libc.access(f"{folder}/{number}".encode(), os.F_OK)
    errors.add(ctypes.get_errno())
print(libc.flock(file, fcntl.LOCK_UN), *errors)
signal.setitimer(signal.ITIMER_REAL, 0)
"""


def test_handled_signals_do_not_fail_calls_with_eintr(here: Path) -> None:
    said = subprocess.run([sys.executable, "-c", _UNDER_A_TIMER, here], stdout=subprocess.PIPE, text=True, check=True)
    assert said.stdout == f"0 {errno.ENOENT}\n"


def test_sqlite_database_is_shared_between_mounts_through_locks(here: Path, there: Path) -> None:
    """Both connections keep the file open, so only taking a lock reveals the other's writes."""

    def count(directory: Path) -> None:
        with closing(sqlite3.connect(directory / "db", timeout=120, isolation_level=None)) as database:
            for _ in range(15):
                database.execute("begin immediate")
                (value,) = database.execute("select n from counter").fetchone()
                database.execute("update counter set n = ?", (value + 1,))
                database.execute("commit")

    with closing(sqlite3.connect(here / "db", isolation_level=None)) as database:
        database.execute("create table counter as select 0 as n")
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(count, (here, there)))
        assert database.execute("select n from counter").fetchall() == [(30,)]
