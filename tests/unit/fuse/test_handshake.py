"""Test the reply to FUSE_INIT."""

import mmap

import pytest

from curve_storage.fuse import abi, handshake
from curve_storage.units import KiB

MAX_PAGES_FIELD = 8


@pytest.mark.parametrize("page_size", [4 * KiB, 16 * KiB, 64 * KiB])
def test_largest_request_is_the_same_with_any_page_size(monkeypatch: pytest.MonkeyPatch, page_size: int) -> None:
    monkeypatch.setattr(mmap, "PAGESIZE", page_size)
    _, body = handshake.negotiate(memoryview(abi.INIT_IN.pack(abi.MAJOR, abi.MINOR, 0, 0)), 0)
    assert abi.INIT_OUT.unpack(body)[MAX_PAGES_FIELD] * page_size == handshake.MAX_WRITE
