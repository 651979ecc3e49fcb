"""Test checks that the kernel normally makes itself, but misses when another mount has changed the names."""

from __future__ import annotations

import errno
import stat
from typing import Any

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Rename


def test_renaming_directory_over_its_parent_fails_with_enotempty(replica: Any) -> None:
    outer = replica.do(CreateInode(ROOT_INO, b"outer", stat.S_IFDIR, 0, 0, 0, 1)).inode.ino
    replica.do(CreateInode(outer, b"inner", stat.S_IFDIR, 0, 0, 0, 1))
    assert replica.do(Rename(outer, b"inner", ROOT_INO, b"outer", 2)).errno == errno.ENOTEMPTY
    assert replica.ask(Lookup(ROOT_INO, b"outer")).inode.ino == outer
