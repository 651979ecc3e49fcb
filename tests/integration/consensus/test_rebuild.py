"""Test the rebuild of a lost replica under steady writes, with real files and connections."""

from pathlib import Path

import pytest

from curve_storage.units import MiB
from testkit.workloads import rebuild


@pytest.mark.timeout(120)
async def test_rebuild_completes_when_writes_during_snapshot_exceed_log_capacity(tmp_path: Path) -> None:
    """Three times the log's capacity is written during the first snapshot transfer."""
    load = rebuild.Load(chunks=8, written=MiB, copy=2 * MiB, log=2 * MiB, writes=100, hot=1, alone=0.5, longest=40.0)
    result = await rebuild.measure(tmp_path, load)
    print(rebuild.report(load, result))
    assert result.seconds is not None, f"copies of {result.copies} bytes, and no end"
    assert len(result.copies) >= 2 and max(result.copies[1:]) < result.copies[0] / 2
