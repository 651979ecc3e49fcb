"""The documentation's charts show the recorded results."""

from bench.harness import chart


def test_performance_charts_are_current() -> None:
    assert chart.CHART.read_text() == chart.render_latest(), "the chart is out of date: run `make docs`"
    assert chart.FILE_CHART.read_text() == chart.render_file_systems(), "the chart is out of date: run `make docs`"
