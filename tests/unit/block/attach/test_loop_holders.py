"""Tests for the error about a loop device on which other devices are stacked."""

from pathlib import Path

import pytest

from curve_storage.block.attach import loop
from curve_storage.errors import InUse


def test_failed_detach_names_the_holders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    holders = tmp_path / "block" / "loop3" / "holders"
    (holders / "md0").mkdir(parents=True)
    (holders / "dm-1" / "dm").mkdir(parents=True)
    (holders / "dm-1" / "dm" / "name").write_text("guest-data\n")
    monkeypatch.setattr(loop, "_try_detach", lambda device: False)
    monkeypatch.setattr(loop, "_cancel_autoclear", lambda device: None)
    monkeypatch.setattr(loop, "is_bound", lambda device: True)
    with pytest.raises(InUse, match=r"held open by /dev/mapper/guest-data, /dev/md0.*global_filter"):
        loop.detach(loop.LoopDevice(3, "volume", sys=tmp_path), timeout=0)
