"""A lost replica is rebuilt beside steady writes, on real files and connections."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.block import rebuild
from curve_storage.units import MiB


@pytest.mark.timeout(120)
async def test_a_rebuild_ends_though_the_log_is_short_against_a_copy(tmp_path: Path) -> None:
    """Three times what the log holds is written during the first copy."""
    load = rebuild.Load(chunks=8, written=MiB, copy=2 * MiB, log=2 * MiB, writes=100, hot=1, alone=0.5, longest=40.0)
    result = await rebuild.measure(tmp_path, load)
    print(rebuild.report(load, result))
    assert result.seconds is not None, f"copies of {result.copies} bytes, and no end"
    assert len(result.copies) >= 2 and max(result.copies[1:]) < result.copies[0] / 2
