"""What a kernel refuses by itself when it knows the names, and lets through when another mount has changed them."""

from __future__ import annotations

import errno
import stat
from typing import Any

from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import ROOT


def test_a_directory_does_not_take_the_place_of_its_parent(replica: Any) -> None:
    outer = replica.do(r.Make(ROOT, b"outer", stat.S_IFDIR, 0, 0, 0, 1)).inode.node
    replica.do(r.Make(outer, b"inner", stat.S_IFDIR, 0, 0, 0, 1))
    assert replica.do(r.Rename(outer, b"inner", ROOT, b"outer", 2)).errno == errno.ENOTEMPTY
    assert replica.ask(r.Lookup(ROOT, b"outer")).inode.node == outer
