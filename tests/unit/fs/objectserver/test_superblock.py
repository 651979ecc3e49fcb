"""A store in the format of a development build is refused, not mistaken for a damaged one."""

from __future__ import annotations

import pytest

from curve_storage.errors import FailedPrecondition
from curve_storage.fs.objectserver.volume_backend import layout
from curve_storage.fs.objectserver.volume_backend.layout import Layout, Superblock


def test_older_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(layout, "VERSION", 1)
        block = Superblock(Layout(), bytes(16), 0, bytes(16), False).encode()
    with pytest.raises(FailedPrecondition, match="format 1"):
        Superblock.decode(bytes(block), "volume")
