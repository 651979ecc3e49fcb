"""The README's charts show the recorded results."""

from __future__ import annotations

from bench.harness import chart
from testkit.docs.documents import ROOT


def test_readme_performance_chart_is_current() -> None:
    assert f"]({chart.CHART.relative_to(ROOT)})" in (ROOT / "README.md").read_text()
    assert chart.CHART.read_text() == chart.render_latest(), "the chart is out of date: run `make docs`"
    assert chart.FILE_CHART.read_text() == chart.render_file_systems(), "the chart is out of date: run `make docs`"
