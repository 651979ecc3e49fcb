"""Test checks that the kernel normally makes itself, but misses when another mount has changed the names."""

import errno
import stat
from typing import Any

from curve_storage.fs.metadata.ops.directories import MAX_RENAME_DEPTH
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Rename


def test_renaming_directory_over_its_parent_fails_with_enotempty(replica: Any) -> None:
    outer = replica.do(CreateInode(ROOT_INO, b"outer", stat.S_IFDIR, 0, 0, 0, 1)).inode.ino
    replica.do(CreateInode(outer, b"inner", stat.S_IFDIR, 0, 0, 0, 1))
    assert replica.do(Rename(outer, b"inner", ROOT_INO, b"outer", 2)).errno == errno.ENOTEMPTY
    assert replica.ask(Lookup(ROOT_INO, b"outer")).inode.ino == outer


def test_check_for_a_cycle_reads_a_limited_number_of_ancestors(replica: Any) -> None:
    levels = [ROOT_INO]
    for _ in range(MAX_RENAME_DEPTH + 1):
        levels.append(replica.do(CreateInode(levels[-1], b"d", stat.S_IFDIR, 0, 0, 0, 1)).inode.ino)
    replica.do(CreateInode(ROOT_INO, b"directory", stat.S_IFDIR, 0, 0, 0, 1))
    replica.do(CreateInode(ROOT_INO, b"file", stat.S_IFREG, 0, 0, 0, 1))
    assert replica.do(Rename(ROOT_INO, b"directory", levels[-1], b"new", 2)).errno == errno.EXDEV
    assert replica.do(Rename(ROOT_INO, b"d", levels[-1], b"new", 2)).errno == errno.EXDEV
    assert replica.do(Rename(ROOT_INO, b"d", levels[-2], b"new", 2)).errno == errno.EINVAL
    assert not replica.do(Rename(ROOT_INO, b"directory", levels[-2], b"new", 2)).errno
    assert not replica.do(Rename(ROOT_INO, b"file", levels[-1], b"new", 2)).errno
