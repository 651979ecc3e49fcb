"""Test that a chunkserver with a full disk keeps its event loop running while it loads its replicas."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import registry
from tests.support.loop_steps import count_per_step


async def test_each_replica_is_read_once_and_in_a_step_of_its_own(
    disk: Any, parts: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = parts.FakeHost()
    for group in range(1, 25):
        host.add_group(group, disk.create(group))
    (disk.path(1) / "meta").write_bytes(b"corrupt")
    # The compiled build would not call a replaced method of the class itself.
    with count_per_step(monkeypatch, registry, "Copyset") as loads:
        await disk.copysets.preload()
        assert not disk.copysets.by_group
        await disk.copysets.load(host)
    assert sum(loads) == 24 and max(loads) == 1
    assert list(disk.copysets.by_group) == list(range(2, 25)) and list(disk.copysets.damaged) == [1]


@pytest.mark.parametrize("is_end_lost", [False, True])
async def test_empty_replica_that_the_wal_does_not_know_is_damaged_if_the_wal_has_lost_its_end(
    disk: Any, parts: SimpleNamespace, is_end_lost: bool
) -> None:
    """It may have voted in the lost segment, so it must not be created again as if its creation was interrupted."""
    host = parts.FakeHost()
    host.may_have_lost_groups = lambda: is_end_lost
    disk.create(1)
    await disk.copysets.load(host)
    assert (1 in disk.copysets.damaged) == disk.path(1).exists() == is_end_lost
