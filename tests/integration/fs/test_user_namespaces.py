"""Test ID-mapped mounts, which a container runtime makes of each volume of a pod with `hostUsers: false`."""

import ctypes
import itertools
import json
import os
import re
import stat
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.integration.fs.test_posix import as_user

KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(400),
    pytest.mark.skipif(KERNEL < (6, 12), reason="ID-mapped FUSE mounts need Linux 6.12"),
]

ACCESS_ACL = "system.posix_acl_access"
DEFAULT_ACL = "system.posix_acl_default"
_OPEN_TREE = 428
_MOVE_MOUNT = 429
_MOUNT_SETATTR = 442
_AT_FDCWD = -100
_AT_EMPTY_PATH = 0x1000
_OPEN_TREE_CLONE = 1
_MOVE_MOUNT_F_EMPTY_PATH = 4
_MOUNT_ATTR_IDMAP = 0x100000
_libc = ctypes.CDLL(None, use_errno=True)

# The modules are imported first, because the pod's users may be unable to read them.
ENTER = """
import ctypes, json, os, sys
namespace, directory, user, script = sys.argv[1:]
os.chdir(directory)
assert ctypes.CDLL(None).setns(os.open(namespace, os.O_RDONLY), 0) == 0
os.setgroups([])
os.setgid(int(user))
os.setuid(0)  # Only a change from the namespace's root drops the capabilities.
os.setuid(int(user))
result = None
exec(script)
print(json.dumps(result))
"""
CHANGE_EACH_FILE = """
def through(name, flags, change):
    file = os.open(name, os.O_WRONLY | flags)
    change(file)
    os.close(file)

changes = {
    "write": lambda name: through(name, 0, lambda file: os.write(file, b"changed")),
    "append": lambda name: through(name, os.O_APPEND, lambda file: os.write(file, b"changed")),
    "allocate": lambda name: through(name, 0, lambda file: os.posix_fallocate(file, 0, 9)),
    "truncate": lambda name: os.truncate(name, 1),
    "chgrp": lambda name: os.chown(name, -1, os.getegid()),
    "nothing": lambda name: os.chown(name, -1, -1),
}
for name in os.listdir():
    try:
        changes[name.split()[0]](name)
    except PermissionError:
        pass
"""


class Pod:
    """A user namespace whose IDs 0 to 65535 begin at `first_id` on the node, and its ID-mapped mounts."""

    def __init__(self, stack: ExitStack, directory: Path, first_id: int) -> None:
        self._stack = stack
        self._directory = directory
        self._numbers = itertools.count()
        command = ["unshare", "--user", "sh", "-c", "echo; read _"]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout is not None and process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text(f"0 {first_id} 65536")
        self._namespace = Path(f"/proc/{process.pid}/ns/user")

    def mount(self, source: Path) -> Path:
        """Make an ID-mapped mount of a directory, and return its path."""
        target = self._directory / str(next(self._numbers))
        target.mkdir(parents=True)
        with self._namespace.open() as namespace:
            tree = _call(_OPEN_TREE, _AT_FDCWD, bytes(source), _OPEN_TREE_CLONE)
            try:
                attributes = struct.pack("4Q", _MOUNT_ATTR_IDMAP, 0, 0, namespace.fileno())
                _call(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, attributes, ctypes.c_size_t(len(attributes)))
                _call(_MOVE_MOUNT, tree, b"", _AT_FDCWD, bytes(target), _MOVE_MOUNT_F_EMPTY_PATH)
            finally:
                os.close(tree)
        self._stack.callback(subprocess.run, ["umount", target], check=True)
        return target

    def run(self, directory: Path, user: int, script: str) -> Any:
        """Run a Python script in a directory as one of the pod's users, and return its variable `result`."""
        command = [sys.executable, "-I", "-S", "-c", ENTER, self._namespace, directory, str(user), script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)


def _call(number: int, *arguments: object) -> int:
    if (result := _libc.syscall(number, *arguments)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(result)


@pytest.fixture
def stack(here: Path) -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.fixture
def pod(stack: ExitStack, tmp_path: Path) -> Pod:
    return Pod(stack, tmp_path / "pod", 100_000)


@pytest.fixture
def local(stack: ExitStack, tmp_path: Path) -> Path:
    """Return a directory of a local file system that supports ID-mapped mounts."""
    directory = tmp_path / "local"
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    stack.callback(subprocess.run, ["umount", directory], check=True)
    return directory


def acl_for(user: int) -> bytes:
    """Return an ACL that gives all access to the owner and to `user`, and none to anybody else."""
    owner, named_user, group, mask, others = 1, 2, 4, 16, 32
    entries = [(owner, 7, -1), (named_user, 7, user), (group, 0, -1), (mask, 7, -1), (others, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def test_pods_with_different_mappings_see_the_same_owners(
    pod: Pod, stack: ExitStack, here: Path, there: Path, tmp_path: Path
) -> None:
    volume = pod.mount(here)
    create = "os.mkdir('directory'); os.symlink('x', 'link'); os.mkfifo('fifo'); open('file', 'w').write('data')"
    pod.run(volume, 1000, create)
    pod.run(volume, 0, "open('of root', 'w'); open('given', 'w'); os.chown('given', 7, 8)")
    expected = {name: [1000, 1000] for name in ("directory", "link", "fifo", "file")}
    expected |= {"of root": [0, 0], "given": [7, 8]}
    assert {each.name: [each.lstat().st_uid, each.lstat().st_gid] for each in there.iterdir()} == expected
    other = Pod(stack, tmp_path / "other", 300_000)
    owners = "assert open('file').read() == 'data'; result = {name: os.lstat(name)[4:6] for name in os.listdir()}"
    assert other.run(other.mount(there), 1000, owners) == expected


def test_acls_store_and_enforce_the_ids_of_the_pod(pod: Pod, here: Path, there: Path) -> None:
    volume = pod.mount(here)
    acl = acl_for(2000)
    create = f"""
os.mkdir('private')
for name in {(ACCESS_ACL, DEFAULT_ACL)}:
    os.setxattr('private', name, {acl!r})
os.close(os.open('private/file', os.O_CREAT, 0o777))
"""
    pod.run(volume, 1000, create)
    assert os.getxattr(there / "private" / "file", ACCESS_ACL) == acl
    may_write = "result = os.access('private/file', os.W_OK)"
    assert [pod.run(volume, user, may_write) for user in (1000, 2000, 3000)] == [True, True, False]


@pytest.mark.parametrize(("group", "keeps_setgid"), [(1000, True), (5, False)])
def test_acl_clears_setgid_unless_the_caller_is_in_the_group(
    pod: Pod, here: Path, group: int, keeps_setgid: bool
) -> None:
    (here / "program").touch()
    os.chown(here / "program", 1000, group)
    (here / "program").chmod(0o2770)
    pod.run(pod.mount(here), 1000, f"os.setxattr('program', {ACCESS_ACL!r}, {acl_for(2000)!r})")
    assert bool((here / "program").stat().st_mode & stat.S_ISGID) == keeps_setgid


@pytest.mark.parametrize("user", [0, 1000])
def test_setuid_and_setgid_are_cleared_as_on_local_file_system(pod: Pod, here: Path, local: Path, user: int) -> None:
    changes = ("write", "append", "allocate", "truncate", "chgrp", "nothing")
    modes = []
    for directory in (here, local):
        for change, owner in itertools.product(changes, (0, 1000, 2000)):
            path = directory / f"{change} {owner}"
            path.write_bytes(b"program")
            os.chown(path, owner, 1000)
            path.chmod(0o6777)
        pod.run(pod.mount(directory), user, CHANGE_EACH_FILE)
        modes.append({each.name: stat.filemode(each.stat().st_mode) for each in directory.iterdir()})
    assert modes[0] == modes[1]


def test_only_root_of_the_node_sees_trusted_attributes(pod: Pod, here: Path) -> None:
    (here / "file").touch()
    for name in ("trusted.secret", "user.public"):
        os.setxattr(here / "file", name, b"value")
    assert sorted(os.listxattr(here / "file")) == ["trusted.secret", "user.public"]
    with as_user(1000):
        assert os.listxattr(here / "file") == ["user.public"]
    assert pod.run(pod.mount(here), 0, "result = os.listxattr('file')") == ["user.public"]
