"""Tests for the benchmark of an MDS with many chunkservers."""

from bench.scale.many_chunkservers import measure
from testkit.mds.fake_cluster import Size


async def test_scale_benchmark_produces_results() -> None:
    """Timings are not checked, because they need an idle machine."""
    rows: list[tuple[str, float, str]] = []
    cluster = await measure(Size(6, 10, 30), rows.append)
    assert len(rows) >= 12 and all(row[2] for row in rows)
    assert cluster.term.context.operations.running, "a lost chunkserver's copysets are being replaced"
