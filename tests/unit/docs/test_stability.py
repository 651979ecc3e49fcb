"""The reference marks the commands and metrics that the guides, alerts and dashboards use as stable."""

import re

import pytest

from testkit.docs.documents import ROOT
from tests.unit.docs.test_commands_and_yaml import generator


@pytest.mark.parametrize(
    ("text", "is_used"),
    [
        ("Run `curve volume list`.", True),
        ("kubectl curve --on-node node-1 volume list -o json", True),
        ("curve volume list-all", False),
        ("curve fs list", False),
        ("the volume list", False),
    ],
)
def test_command_is_used_only_if_text_calls_it(text: str, is_used: bool) -> None:
    assert generator().is_command_used(("volume", "list"), text, "curve") is is_used


def test_no_alert_or_dashboard_uses_an_unstable_metric() -> None:
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    unstable = re.findall(r"(?m)^\| `(curve_\w+)` \|.*\| no \|", reference)
    monitoring = "".join(path.read_text() for path in (ROOT / "charts/curve/monitoring").iterdir())
    assert unstable
    assert not [name for name in unstable if re.search(rf"\b{name}(_bucket|_sum|_count)?\b", monitoring)]
