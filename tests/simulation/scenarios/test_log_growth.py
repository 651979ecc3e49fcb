"""Test that a full WAL grows beyond its limit only if no space is about to become free."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest

from curve_storage.consensus.host import checkpointer


@pytest.mark.parametrize("recycling", [True, False])
async def test_full_log_does_not_grow_while_released_files_are_being_recycled(
    recycling: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This state lasts for a single disk operation, so the test gives the checkpointer a host that stays in it."""
    host = Mock(syncing=False)
    host.engine.groups = {}
    host.engine.reclaim_segments.return_value = []
    host.engine.log = SimpleNamespace(
        stalled=True,
        relocating=False,
        segments=[],
        pool=SimpleNamespace(free=0, files=6, limit=6),
        groups_needing_oldest_segment=list,
    )
    relocator = SimpleNamespace(due=False, run=AsyncMock())
    monkeypatch.setattr(checkpointer, "Relocator", lambda *_: relocator)

    checkpointer.Checkpointer(host, SimpleNamespace(recycling=recycling)).tick(0.0)
    work, _name = host.spawn.call_args.args
    await work

    assert relocator.run.await_args_list == ([] if recycling else [call(beyond_limit=True)])
