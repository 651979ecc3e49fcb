"""Test checks that the kernel normally makes itself, but misses when another mount has changed the names."""

from __future__ import annotations

import errno
import stat
from typing import Any

from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import ROOT_INO


def test_renaming_directory_over_its_parent_fails_with_enotempty(replica: Any) -> None:
    outer = replica.do(r.CreateInode(ROOT_INO, b"outer", stat.S_IFDIR, 0, 0, 0, 1)).inode.ino
    replica.do(r.CreateInode(outer, b"inner", stat.S_IFDIR, 0, 0, 0, 1))
    assert replica.do(r.Rename(outer, b"inner", ROOT_INO, b"outer", 2)).errno == errno.ENOTEMPTY
    assert replica.ask(r.Lookup(ROOT_INO, b"outer")).inode.ino == outer
