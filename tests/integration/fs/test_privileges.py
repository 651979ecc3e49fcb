"""Test that setuid, setgid and file capabilities are cleared in the same cases as on a local file system."""

import errno
import fcntl
import itertools
import os
import stat
import struct
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.integration.fs.random_compare import acl
from tests.integration.fs.test_posix import NOBODY, as_user, opened, refused

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]

CAPABILITY = ("security.capability", struct.pack("<5I", 0x2000001, 1 << 13, 0, 0, 0))


def through(flags: int, change: Callable[[int], object]) -> Callable[[Path], None]:
    def run(path: Path) -> None:
        with opened(path, os.O_WRONLY | flags) as file:
            change(file)

    return run


def write(file: int) -> None:
    os.write(file, b"changed")


def write_without_append(file: int) -> None:
    fcntl.fcntl(file, fcntl.F_SETFL, 0)
    write(file)


CHANGES: dict[str, Callable[[Path], object]] = {
    "write": through(0, write),
    "append": through(os.O_APPEND, write),
    "append no more": through(os.O_APPEND, write_without_append),
    "open to cut": through(os.O_TRUNC, lambda _: None),
    "allocate": through(0, lambda file: os.posix_fallocate(file, 0, 9)),
    "truncate": lambda path: os.truncate(path, 1),
    "touch": os.utime,
    "chown": lambda path: os.chown(path, -1, os.getegid()),
    "chown nothing": lambda path: os.chown(path, -1, -1),
}


def left(path: Path, change: str, mode: int, capable: bool, owner: int, user: int) -> tuple[str, list[str]]:
    """Create a privileged file, apply the change as `user`, and return the remaining mode and xattr names."""
    path.mkdir() if stat.S_ISDIR(mode) else path.write_bytes(b"program")
    os.chown(path, owner, NOBODY)
    path.chmod(stat.S_IMODE(mode))
    if capable:
        os.setxattr(path, *CAPABILITY)
    with as_user(user), suppress(PermissionError, IsADirectoryError):
        CHANGES[change](path)
    return stat.filemode(path.stat().st_mode), os.listxattr(path)


@pytest.mark.parametrize("change", CHANGES)
def test_privilege_bits_are_cleared_as_on_local_file_system(here: Path, change: str) -> None:
    """The three documented exceptions are not covered."""
    kinds = [(0o777, True), (0o6777, False), (0o6755, False), (stat.S_IFDIR | 0o2777, False)]
    with tempfile.TemporaryDirectory() as local:
        os.chmod(local, 0o777)
        for number, (kind, who) in enumerate(itertools.product(kinds, [(0, 0), (0, NOBODY), (NOBODY, NOBODY)])):
            ours, theirs = (left(Path(directory, str(number)), change, *kind, *who) for directory in (here, local))
            assert ours == theirs, (kind, who)


def test_chown_by_non_owner_does_not_clear_setuid_of_open_file(here: Path) -> None:
    with opened(here / "program") as file:
        os.fchmod(file, 0o4755)
        with as_user(NOBODY), suppress(PermissionError):
            os.chown(here / "program", -1, -1)
        assert stat.S_IMODE(os.fstat(file).st_mode) == 0o4755


CALLS_OF_OWNER: dict[str, Callable[[Path], None]] = {
    "chmod": lambda path: os.chmod(path, 0o700),
    "chown": lambda path: os.chown(path, NOBODY, NOBODY),
    "utime": lambda path: os.utime(path, (1, 1)),
    "setfacl": lambda path: os.setxattr(path, "system.posix_acl_access", acl(7)),
}


@pytest.mark.parametrize("call", CALLS_OF_OWNER)
@pytest.mark.parametrize("create", [Path.touch, Path.mkdir])
def test_only_the_owner_just_set_by_another_mount_may_change_attributes(
    here: Path, there: Path, create: Callable[[Path], None], call: str
) -> None:
    create(here / "it")
    (there / "it").stat()
    os.chown(here / "it", NOBODY, NOBODY)
    with as_user(NOBODY):
        CALLS_OF_OWNER[call](there / "it")
    os.chown(here / "it", 0, 0)
    with as_user(NOBODY), refused(errno.EPERM):
        CALLS_OF_OWNER[call](there / "it")


def test_sticky_directory_protects_a_file_that_another_mount_has_just_given_away(here: Path, there: Path) -> None:
    here.chmod(0o1777)
    with as_user(NOBODY):
        (there / "file").touch()
    os.chown(here / "file", 0, 0)
    with as_user(NOBODY), refused(errno.EPERM):
        (there / "file").unlink()


def test_chmod_keeps_setgid_for_the_group_just_set_by_another_mount(here: Path, there: Path) -> None:
    (here / "program").touch()
    os.chown(here / "program", NOBODY, 0)
    (there / "program").stat()
    os.chown(here / "program", -1, NOBODY)
    with as_user(NOBODY):
        (there / "program").chmod(0o2755)
    assert stat.S_IMODE((here / "program").stat().st_mode) == 0o2755


def test_sticky_bit_just_set_by_another_mount_protects_extended_attributes(here: Path, there: Path) -> None:
    (here / "directory").mkdir()
    (here / "directory").chmod(0o777)
    (there / "directory").stat()
    (here / "directory").chmod(0o1777)
    with as_user(NOBODY), refused(errno.EPERM):
        os.setxattr(there / "directory", "user.name", b"value")


@pytest.mark.skipif(Path("/proc/sys/fs/protected_hardlinks").read_text() != "1\n", reason="needs protected_hardlinks")
@pytest.mark.parametrize("call", ["chmod", "setfacl"])
def test_setgid_program_just_made_executable_by_another_mount_cannot_be_linked(
    here: Path, there: Path, call: str
) -> None:
    here.chmod(0o777)
    (here / "program").touch()
    (here / "program").chmod(0o2666)
    (there / "program").stat()
    if call == "chmod":
        (here / "program").chmod(0o2676)
    else:
        os.setxattr(here / "program", "system.posix_acl_access", acl(7))
    with as_user(NOBODY), refused(errno.EPERM):
        os.link(there / "program", there / "link")


@pytest.mark.parametrize("change", ["write", "truncate", "allocate"])
def test_modification_clears_capabilities_just_set_by_another_mount(here: Path, there: Path, change: str) -> None:
    (here / "program").write_bytes(b"program")
    (here / "program").chmod(0o777)
    (there / "program").stat()
    with opened(here / "program") as file:
        os.fstat(file)
        # After this write the kernel caches that the file has no capabilities.
        write(file)
    os.setxattr(there / "program", *CAPABILITY)
    with as_user(NOBODY):
        CHANGES[change](here / "program")
    assert not os.listxattr(there / "program")


def test_clearing_setuid_does_not_undo_chmod_from_another_mount(here: Path, there: Path) -> None:
    (here / "program").touch()
    (here / "program").chmod(0o4777)
    with as_user(NOBODY), opened(here / "program", os.O_WRONLY | os.O_APPEND) as file:
        os.seteuid(0)
        (there / "program").chmod(0o4700)
        os.seteuid(NOBODY)
        write(file)
    with opened(there / "program") as file:
        os.fsync(file)
    assert stat.S_IMODE((here / "program").stat().st_mode) == 0o700
