"""Test that a full WAL grows beyond its limit only if no space is about to become free."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from curve_storage.consensus.host.checkpointer import Checkpointer


@pytest.mark.parametrize("recycling", [True, False])
async def test_full_log_does_not_grow_while_released_files_are_being_recycled(recycling: bool) -> None:
    """This state lasts for a single disk operation, so the test passes it to the decision directly."""
    log = SimpleNamespace(stalled=True, relocating=False, pool=SimpleNamespace(free=[], files=6, limit=6))
    relocation = SimpleNamespace(due=False, run=AsyncMock())
    state = SimpleNamespace(
        _host=SimpleNamespace(engine=SimpleNamespace(log=log), syncing=False),
        _segments=SimpleNamespace(recycling=recycling),
        _relocation=relocation,
        release=lambda: False,
        _slow_checkpoint_will_free_space=lambda: False,
    )
    state._is_space_expected = partial(Checkpointer._is_space_expected, state)  # type: ignore[arg-type]
    await Checkpointer._run(state, [])  # type: ignore[arg-type]
    assert relocation.run.await_count == (0 if recycling else 1)
