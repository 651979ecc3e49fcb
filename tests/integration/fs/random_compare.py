"""Run random calls on a local directory and on a mount that is chosen for each call, and compare every result.

Usage: random_compare.py SEED MOUNT MOUNT LOCAL

Nothing waits, retries or takes a lock between two calls, so each call must see what the previous one has changed, on
whichever mount. A change is usually preceded and followed by calls that look at the same paths: the first ones fill the
kernel's caches, and the later ones would be answered from them. Some descriptors and mappings stay open,
and nothing that is written through a descriptor is flushed on purpose.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import shutil
import signal
import stat
import struct
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from curve_storage.fs.client.read_cache.policy import MIN_INODES
from curve_storage.fuse.abi import Fallocate
from tests.integration.fs.random_io import PAGE, READ_MODES, assert_same, opened, read_file, read_from, report, steps

FILES = ("a", "b", "c")
DIRECTORIES = ("d", "e")
LINK = "l"
TARGETS = ("a", "b", "d", "e", "d/a", "e/d", LINK)
"""The targets of symbolic links. None can lead out of the tree, wherever a link is moved."""
SIZES = (1, 100, PAGE, 3 * PAGE + 1, 20_000, 70_000, 300_000, 1_100_000)
WRITE_MODES = ("buffered", "synced", "direct", "mmap", "append", "truncating", "exclusive", "killed")
PERMISSIONS = (0o600, 0o644, 0o666, 0o700, 0o755, 0o777, 0o777)
XATTRS = ("user.one", "user.two")
ACLS = ("system.posix_acl_access", "system.posix_acl_default")
USER = 65534
PUNCH_HOLE = int(Fallocate.PUNCH_HOLE | Fallocate.KEEP_SIZE)
MAX_HELD = 4
READERS = 3
MAPPED_BYTES = 64 * PAGE
BURST = 24
"""The number of files that one mount creates in a row, which is enough for it to request a write-behind lease."""
FAULTS = "faults"
"""A file in LOCAL. While it exists, a mount may miss invalidations, so sendfile and kept mappings are not compared."""
SET_TIMES = 1_000_000
"""Modification times below this many seconds were set explicitly, so they are equal on all file systems."""

Calls = dict[str, Callable[[], object]]
"""Calls by description. Their paths are relative to the working directory, and they return what is compared."""


@dataclass(frozen=True)
class Held:
    """A file or directory that stays open on one mount and in the local directory.

    `mappings` has the address of each descriptor's mapping, if it has one. It may reach beyond the file.
    """

    description: str
    shared: int
    local: int
    mappings: dict[int, int]


_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_void_p


def map_file(descriptor: int, protection: int) -> int:
    """Map MAPPED_BYTES of a file. Unlike the module `mmap`, this neither checks its size nor keeps a descriptor."""
    address = _LIBC.mmap(None, ctypes.c_size_t(MAPPED_BYTES), protection, mmap.MAP_SHARED, descriptor, ctypes.c_long(0))
    assert address != ctypes.c_void_p(-1).value, os.strerror(ctypes.get_errno())
    return int(address)


def unmap(address: int) -> None:
    assert _LIBC.munmap(ctypes.c_void_p(address), ctypes.c_size_t(MAPPED_BYTES)) == 0


def send(descriptor: int) -> bytes:
    """Read a whole file with sendfile(2), for which the kernel does not check the attributes."""
    copy = os.memfd_create("copy")
    try:
        sent = 0
        while count := os.sendfile(copy, descriptor, sent, 1 << 24):
            sent += count
        return os.pread(copy, sent, 0)
    finally:
        os.close(copy)


def splice(descriptor: int) -> bytes:
    """Read a whole file through a pipe, as copy_file_range(2) does within a mount."""
    reader, writer = os.pipe()
    try:
        data = bytearray()
        while count := os.splice(descriptor, writer, 1 << 24, offset_src=len(data)):
            data += os.read(reader, count)
        return bytes(data)
    finally:
        os.close(reader)
        os.close(writer)


def allocate(descriptor: int, mode: int, offset: int, length: int) -> None:
    """Call fallocate(2), and set the times, which file systems leave alone in different cases."""
    if _LIBC.fallocate(descriptor, mode, ctypes.c_long(offset), ctypes.c_long(length)):
        raise OSError(ctypes.get_errno(), "fallocate has failed")
    os.utime(descriptor)


def read_concurrently(descriptor: int) -> list[int]:
    with ThreadPoolExecutor(READERS) as pool:
        return list(pool.map(lambda _: hash(read_from(descriptor, "buffered")), range(READERS)))


def store_and_unmap(descriptor: int, data: bytes) -> None:
    address = map_file(descriptor, mmap.PROT_READ | mmap.PROT_WRITE)
    ctypes.memmove(address, data, len(data))
    unmap(address)


def store_under_lock(descriptor: int, address: int, data: bytes) -> None:
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    ctypes.memmove(address, data, len(data))
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def write(path: Path, mode: str, offset: int, data: bytes) -> None:
    if mode == "killed":
        with opened(path, os.O_WRONLY | os.O_CREAT):
            pass
        if (child := os.fork()) == 0:
            try:
                os.seteuid(0)
                os.pwrite(os.open(path, os.O_WRONLY), data, offset)
                os.kill(os.getpid(), signal.SIGKILL)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        return
    flags = {"direct": os.O_DIRECT, "append": os.O_APPEND, "truncating": os.O_TRUNC, "exclusive": os.O_EXCL}
    with opened(path, os.O_RDWR | os.O_CREAT | flags.get(mode, 0)) as descriptor:
        if mode == "mmap":
            os.ftruncate(descriptor, max(os.fstat(descriptor).st_size, offset + len(data)))
            with mmap.mmap(descriptor, offset + len(data)) as mapping:
                mapping[offset:] = data
                mapping.flush()
        elif mode == "append":
            assert os.writev(descriptor, [data[:50], data[50:]]) == len(data)
        else:
            assert os.pwrite(descriptor, data, offset) == len(data)
        if mode == "synced":
            os.fsync(descriptor)


def attributes(status: os.stat_result) -> object:
    size = None if stat.S_ISDIR(status.st_mode) else status.st_size
    return oct(status.st_mode), status.st_uid, status.st_gid, status.st_nlink, size, min(status.st_mtime, SET_TIMES)


def xattrs(file: Path | int) -> object:
    """Return a file's extended attributes, except for a security label that the local file system may add.

    For a descriptor, ACLs are only listed, because the kernel returns its cached copy without checking its age.
    """
    names = [name for name in os.listxattr(file) if not name.startswith("security.")]
    return {name: None if name in ACLS and isinstance(file, int) else os.getxattr(file, name) for name in names}


def describe(path: Path, *, content: bool = False) -> object:
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):
        return attributes(status), {name: describe(path / name, content=content) for name in sorted(os.listdir(path))}
    if stat.S_ISLNK(status.st_mode):
        return attributes(status), os.readlink(path)
    return attributes(status), content and hash(read_file(path))


def acl(permissions: int) -> bytes:
    """Encode an ACL that gives USER these permissions (0 to 7), and lets everybody else read."""
    nobody = 0xFFFFFFFF
    entries = (0x01, 7, nobody), (0x02, permissions, USER), (0x04, 5, nobody), (0x10, 7, nobody), (0x20, 5, nobody)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def replace_link(path: Path, target: str) -> None:
    os.symlink(target, path.with_name("new"))
    os.rename(path.with_name("new"), path)


def create_and_remove(directory: Path) -> None:
    for number in range(BURST):
        (directory / str(number)).touch(exist_ok=False)
    for number in range(BURST):
        (directory / str(number)).unlink()


@contextmanager
def as_user(uid: int) -> Iterator[None]:
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def outcome(call: Callable[[], object], uid: int = 0) -> object:
    with as_user(uid):
        try:
            return call()
        except OSError as error:
            return errno.errorcode[error.errno] if error.errno else str(error)


class Comparison:
    """Draws calls and runs them in the same tree on the mounts and in the local directory."""

    def __init__(self, seed: int, mounts: list[Path], local: Path) -> None:
        self.rng = random.Random(seed)
        self.mounts = [each / "tree" for each in mounts]
        self.local = local / "tree"
        self.pause_file = local / FAULTS
        self.held: list[Held] = []
        self._is_local = False

    def compare(self, calls: Calls, *, uid: int | None = None, side: int | None = None) -> None:
        """Run one of the calls. The user and the mount are random unless they are given."""
        description = self.rng.choice(list(calls))
        uid = self.rng.choice((0, 0, USER)) if uid is None else uid
        side = self.rng.randrange(2) if side is None else side
        report(f"mount {side}, user {uid}: {description}")
        results = []
        for root in (self.mounts[side], self.local):
            self._is_local = root is self.local
            os.chdir(root)
            results.append(outcome(calls[description], uid))
        assert_same(results[0], results[1], description)

    def path(self, names: tuple[str, ...], *, exists: bool = True) -> Path:
        """Draw a path that usually ends in one of `names`, and that usually exists or not, as requested."""
        rng = self.rng
        for _ in range(1 if rng.random() < 0.1 else 30):
            parents = rng.choices((*DIRECTORIES, LINK), (3, 3, 1), k=rng.choice((0, 1, 1, 2)))
            path = Path(*parents, rng.choice(names if rng.random() < 0.95 else (*FILES, *DIRECTORIES, LINK)))
            if os.path.isdir(self.local / path.parent) and os.path.lexists(self.local / path) == exists:
                break
        return path

    def looks(self, path: Path) -> Calls:
        """Return the calls that look at a path without changing anything."""
        mode = self.rng.choice(READ_MODES)
        inner = path / self.rng.choice(FILES)
        xattr = self.rng.choice((*XATTRS, *ACLS))
        return {
            f"lstat {path}": lambda: attributes(path.lstat()),
            f"stat {path}": lambda: attributes(path.stat()),
            f"stat {inner}": lambda: attributes(inner.stat()),
            f"stat {path.parent}": lambda: attributes(path.parent.stat()),
            f"access {path}": lambda: [os.access(path, how, effective_ids=True) for how in (os.R_OK, os.W_OK, os.X_OK)],
            f"read {path} {mode}": lambda: self._read(path, mode),
            f"readlink {path}": lambda: os.readlink(path),
            f"getxattr {path} {xattr}": lambda: os.getxattr(path, xattr),
            f"listxattr {path}": lambda: xattrs(path),
            f"list {path}": lambda: sorted(os.listdir(path)),
            f"list {path.parent} with attributes": lambda: describe(path.parent),
        }

    def _read(self, path: Path, mode: str) -> object:
        # Local file systems require aligned buffers for O_DIRECT.
        return path.is_file() and read_file(path, "buffered" if self._is_local else mode)

    def _write(self, path: Path, mode: str, offset: int, data: bytes) -> None:
        write(path, "buffered" if self._is_local and mode == "direct" else mode, offset, data)

    def _extent(self) -> tuple[int, bytes]:
        rng = self.rng
        return rng.choice((0, PAGE, rng.randrange(200_000))), rng.randbytes(rng.choice(SIZES))

    def change_content(self) -> tuple[list[Path], Calls]:
        path, (offset, data) = self.path(FILES, exists=self.rng.random() < 0.6), self._extent()
        if self.rng.random() < 0.15:
            return [path], {f"truncate {path} {offset}": lambda: os.truncate(path, offset)}
        mode = self.rng.choice(WRITE_MODES)
        return [path], {f"write {path} {mode} {offset}+{len(data)}": lambda: self._write(path, mode, offset, data)}

    def change_file_name(self) -> tuple[list[Path], Calls]:
        names = self.rng.choice((FILES, FILES, (LINK,)))
        old = self.path(names)
        new = self.path(names, exists=self.rng.random() < 0.3)
        target = self.rng.choice(TARGETS)
        calls: Calls = {
            f"rename {old} {new}": lambda: self._rename(old, new),
            f"link {old} {new}": lambda: os.link(old, new, follow_symlinks=False),
            f"unlink {old}": lambda: os.unlink(old),
        }
        if names != FILES and not os.path.lexists(self.local / old):
            return [new], {f"symlink {new} to {target}": lambda: os.symlink(target, new)}
        if names != FILES:
            calls[f"point {old} to {target}"] = lambda: replace_link(old, target)
        return [old, new], calls

    def change_directory_name(self) -> tuple[list[Path], Calls]:
        old, new = self.path(DIRECTORIES), self.path(DIRECTORIES, exists=False)
        if not os.path.lexists(self.local / old) or self.rng.random() < 0.15:
            return [new], {f"mkdir {new}": lambda: os.mkdir(new)}
        if self.rng.random() < 0.1:
            return [old], {f"remove the tree {old}": lambda: self._remove_tree(old)}
        return [old, new], {
            f"rmdir {old}": lambda: os.rmdir(old),
            f"rename {old} {new}": lambda: self._rename(old, new),
            f"rename {old} {new} and mkdir {old}": lambda: (self._rename(old, new), os.mkdir(old)),
        }

    def _rename(self, old: Path, new: Path) -> None:
        # Linux fails with ESTALE if it learns during one rename that both directories have new parents.
        if old.parent != new.parent and all(os.path.isdir(self.local / path) for path in (old, new)):
            os.path.lexists(new)
        os.rename(old, new)

    def _remove_tree(self, path: Path) -> None:
        # Only root removes trees. Another user would fail at an entry that depends on the order of the listing.
        if not os.geteuid():
            shutil.rmtree(path)

    def change_attributes(self) -> tuple[list[Path], Calls]:
        rng = self.rng
        path = self.path((*FILES, *DIRECTORIES))
        mode = rng.choice(PERMISSIONS)
        owner = rng.choice((0, USER))
        time = rng.randrange(SET_TIMES)
        xattr = rng.choice(XATTRS)
        value = rng.randbytes(4)
        kind = rng.choice(ACLS)
        granted = rng.choice((0, 5, 7))
        return [path], {
            f"chmod {path} {mode:o}": lambda: os.chmod(path, mode),
            f"chmod {path} {mode ^ 0o044:o}": lambda: os.chmod(path, mode ^ 0o044),
            f"chown {path} {owner}": lambda: os.chown(path, owner, owner),
            f"utime {path} {time}": lambda: os.utime(path, (time, time)),
            f"setxattr {path} {xattr}": lambda: os.setxattr(path, xattr, value),
            f"removexattr {path} {xattr}": lambda: os.removexattr(path, xattr),
            f"setxattr {path} {kind} {granted}": lambda: os.setxattr(path, kind, acl(granted)),
        }

    def hold(self, path: Path) -> None:
        """Open a path on one mount, if it exists, and keep it open."""
        if not os.path.exists(self.local / path):
            return
        side = self.rng.randrange(2)
        is_file = (self.local / path).is_file()
        flags = (
            self.rng.choice((os.O_RDONLY, os.O_RDWR, os.O_RDWR, os.O_WRONLY | os.O_APPEND)) if is_file else os.O_RDONLY
        )
        report(f"mount {side}: keep {path} open with flags {flags}")
        shared, local = (os.open(root / path, flags) for root in (self.mounts[side], self.local))
        mappings = {}
        if is_file and not flags & os.O_APPEND and self.rng.random() < 0.6:
            protection = mmap.PROT_READ | (mmap.PROT_WRITE if flags == os.O_RDWR else 0)
            mappings = {each: map_file(each, protection) for each in (shared, local)}
        self.held.append(Held(f"descriptor {shared} ({path} on mount {side})", shared, local, mappings))
        if len(self.held) > MAX_HELD:
            self.close(self.held[0])

    def close(self, held: Held) -> None:
        self.held.remove(held)
        for address in held.mappings.values():
            unmap(address)
        os.close(held.shared)
        os.close(held.local)

    def use(self, held: Held) -> None:
        """Compare a call on a descriptor that was opened earlier."""
        status, mode, (offset, data) = os.fstat(held.local), self.rng.choice(PERMISSIONS), self._extent()
        calls: dict[str, Callable[[int], object]] = {
            "fstat": lambda file: attributes(os.fstat(file)),
            "listxattr": xattrs,
            f"fchmod {mode:o}": lambda file: os.fchmod(file, mode),
        }
        if not stat.S_ISDIR(status.st_mode):
            calls |= {
                "read": lambda file: read_from(file, "buffered"),
                f"read from {offset}": lambda file: read_from(file, "buffered", offset),
                "seek to the end": lambda file: os.lseek(file, 0, os.SEEK_END),
                f"write {offset}+{len(data)} and fsync": lambda file: (os.pwrite(file, data, offset), os.fsync(file)),
                f"ftruncate {offset}": lambda file: os.ftruncate(file, offset),
                f"write {offset}+{len(data)}": lambda file: os.pwrite(file, data, offset),
                f"write {len(data)} twice": lambda file: [os.pwrite(file, data, at) for at in (offset, 0)],
                f"fallocate {offset}+{len(data)}": lambda file: allocate(file, 0, offset, len(data)),
                f"punch {offset}+{len(data)}": lambda file: allocate(file, PUNCH_HOLE, offset, len(data)),
                "read in several threads": read_concurrently,
            }
            calls |= self._unchecked_calls(held, status.st_size, data)
        elif status.st_nlink:
            calls["list"] = lambda directory: sorted(os.listdir(directory))
        else:
            # Unlike a file, a directory ceases to exist when it is removed, and calls on it fail with ESTALE.
            self.close(held)
            return
        name = self.rng.choice(list(calls))
        report(description := f"{name} on {held.description}")
        assert_same(outcome(lambda: calls[name](held.shared)), outcome(lambda: calls[name](held.local)), description)

    def _unchecked_calls(self, held: Held, size: int, data: bytes) -> dict[str, Callable[[int], object]]:
        """Return the calls that use the cached pages without any request to the mount, if the faults allow them."""
        if self.pause_file.exists():
            return {}
        # The kernel can miss that a file has shrunk, so these may add zeros up to the old size.
        calls: dict[str, Callable[[int], object]] = {
            "sendfile": lambda file: send(file)[:size],
            "splice": lambda file: splice(file)[:size],
        }
        mapped_size = min(size, MAPPED_BYTES)
        data = data[:mapped_size]
        if held.mappings:
            calls["read the mapping"] = lambda file: ctypes.string_at(held.mappings[file], mapped_size)
        if fcntl.fcntl(held.local, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR:
            calls[f"store {len(data)} and unmap"] = lambda file: store_and_unmap(file, data)
            if held.mappings:
                calls[f"store {len(data)} under a lock"] = lambda file: store_under_lock(
                    file, held.mappings[file], data
                )
        return calls

    def step(self) -> None:
        """Make one change, and look at its paths before and after it."""
        rng = self.rng
        paths, changes = rng.choice(
            (self.change_content, self.change_file_name, self.change_directory_name, self.change_attributes)
        )()
        if rng.random() < 0.35:
            self.hold(paths[0])
        for _ in range(rng.randrange(3)):
            self.compare(self.looks(rng.choice(paths)))
        self.compare(changes, uid=USER if rng.random() < 0.15 else 0)
        for _ in range(rng.randrange(4)):
            if self.held and rng.random() < 0.5:
                self.use(rng.choice((self.held[-1], rng.choice(self.held))))
            else:
                self.compare(self.looks(rng.choice(paths)))

    def request_lease(self) -> None:
        """Make one mount request a read lease or a write-behind lease."""
        if self.rng.random() < 0.9:
            # The lease covers the tree too, because its inode numbers are close to those of these files.
            self.compare({"list enough files for a read lease": lambda: len(os.listdir("../many"))}, uid=0)
        else:
            directory = self.path(FILES).parent
            self.compare({f"create and remove {BURST} files in {directory}": lambda: create_and_remove(directory)})


def main(seed: int, mounts: list[Path], local: Path) -> None:
    os.setgroups([])
    os.umask(0)
    for root in (mounts[0], local):
        for name in ("tree", "tree/d", "many"):
            (root / name).mkdir()
        for number in range(MIN_INODES):
            (root / "many" / str(number)).touch()
    comparison = Comparison(seed, mounts, local)
    for _ in steps():
        if comparison.rng.random() < 0.15:
            comparison.request_lease()
        comparison.step()
    for side in range(2):
        comparison.compare({"read everything": lambda: describe(Path(), content=True)}, uid=0, side=side)


if __name__ == "__main__":
    main(int(sys.argv[1]), [Path(sys.argv[2]), Path(sys.argv[3])], Path(sys.argv[4]))
